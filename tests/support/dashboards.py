"""A dashboard for a loopback server, and plain HTTP requests to it."""

from __future__ import annotations

import asyncio
import html
import http.client
import re
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from urllib.parse import urlsplit

from foedus.researcher.dashboard.serving import serve_dashboard
from foedus.server.api.credentials import OperatorHome

TABS = ("overview", "learning", "privacy", "updates", "traffic")


@dataclass
class Dashboard:
    link: str

    @property
    def token(self):
        return self.link.partition("token=")[2]

    @property
    def port(self):
        return urlsplit(self.link).port

    def link_to(self, route):
        return self.link.replace("#/runs?", f"#/{route}{'&' if '?' in route else '?'}")

    async def request(self, path, method="GET", body=None, **headers):
        """Return the status, headers and body. The token is sent unless ``Authorization`` is given."""

        def send():
            with closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=120)) as connection:
                given = {"Authorization": f"Bearer {self.token}"} | headers
                connection.request(method, path, body, {name: value for name, value in given.items() if value})
                response = connection.getresponse()
                return response.status, response.headers, response.read().decode()

        return await asyncio.to_thread(send)

    async def view(self, route):
        """Return the HTML of a view."""
        status, _, body = await self.request(f"/views/{route}")
        assert status == 200, body
        return body

    async def read(self, route):
        """Return the text of a view."""
        return " ".join(html.unescape(re.sub("<[^>]*>", " ", await self.view(route))).split())


@asynccontextmanager
async def open_dashboard(operator):
    async with serve_dashboard(OperatorHome(operator)) as link:
        yield Dashboard(link)
