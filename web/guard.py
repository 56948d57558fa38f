"""The checks on every request to a dashboard, and the policy headers on every response."""

from __future__ import annotations

import re
import secrets
from collections.abc import Collection

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

# Any port is accepted, because an SSH tunnel may use another one. DNS rebinding needs a foreign host name.
LOOPBACK_HOST = re.compile(r"(127\.0\.0\.1|localhost|\[::1\])(:[0-9]{1,5})?", re.IGNORECASE)
POLICY_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; "
        "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types views"
    ),
    "Cache-Control": "no-store",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}


class Guard:
    """ASGI middleware that admits only loopback host names, and needs the token outside ``public`` paths.

    The token is accepted only as ``Authorization: Bearer``. A query string would reach logs, and a cookie would be sent
    to every other port on the machine. Only the paths in ``actions`` accept a POST, and only as JSON with the
    dashboard's own ``Origin``, neither of which a form on another page can send.
    """

    def __init__(self, app: ASGIApp, token: str, public: Collection[str], actions: Collection[str] = ()) -> None:
        self._app = app
        self._authorization = f"Bearer {token}".encode()
        self._public = public
        self._actions = actions

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async def send_with_policy(message: Message) -> None:
            if message["type"] == "http.response.start":
                MutableHeaders(scope=message).update(POLICY_HEADERS)
            await send(message)

        if scope["type"] == "http":
            await (self._refuse(scope) or self._app)(scope, receive, send_with_policy)

    def _refuse(self, scope: Scope) -> PlainTextResponse | None:
        headers = Headers(scope=scope)
        hosts = headers.getlist("host")
        if len(hosts) != 1 or not LOOPBACK_HOST.fullmatch(hosts[0]):
            return PlainTextResponse("The dashboard answers only at 127.0.0.1 and localhost.", 403)
        if any(origin != f"http://{hosts[0]}" for origin in headers.getlist("origin")):
            return PlainTextResponse("The dashboard does not answer other web pages.", 403)
        if scope["method"] == "POST" and scope["path"] in self._actions:
            if "origin" not in headers or headers.get("content-type") != "application/json":
                return PlainTextResponse("The dashboard accepts changes only from its own page.", 403)
        elif scope["method"] not in ("GET", "HEAD"):
            return PlainTextResponse("This page is read-only.", 405, {"Allow": "GET, HEAD"})
        given = headers.get("authorization", "").encode("latin-1")
        if scope["path"] not in self._public and not secrets.compare_digest(given, self._authorization):
            text = "Open the full link that the dashboard's command printed. Each launch has a new one."
            return PlainTextResponse(text, 401, {"WWW-Authenticate": "Bearer"})
        return None
