"""The files of a dashboard that hold no data, and are therefore served without a token."""

from __future__ import annotations

from importlib.resources import files

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

MEDIA_TYPES = {"css": "text/css", "js": "text/javascript", "svg": "image/svg+xml", "txt": "text/plain"}


def route_assets(package: str, shell: str) -> list[Route]:
    """Return routes for the page ``shell``, the shared static files, and those in a package's ``static`` folder."""
    paths = [path for name in (__package__, package) for path in (files(name) / "static").iterdir()]
    assets = {f"/static/{path.name}": (path.read_bytes(), MEDIA_TYPES[path.name.split(".")[-1]]) for path in paths}
    assets["/"] = (shell.encode(), "text/html")

    async def send_asset(request: Request) -> Response:
        content, media_type = assets[request.scope["path"]]
        return Response(content, media_type=media_type)

    return [Route(path, send_asset) for path in assets]
