"""``foedus dashboard``: a live, read-only view of the federation in a browser."""

from __future__ import annotations

import asyncio
from pathlib import Path

import click

from ...core.output import json_option, print_warning
from ...errors import ConnectionFailed
from ...server.commands.server import operator_option


@click.command()
@click.option("--port", type=click.IntRange(0, 65535), default=0, help="Port on 127.0.0.1. Default: any free port.")
@click.option("--no-browser", is_flag=True, help="Only print the link.")
@operator_option
@json_option
def dashboard(port: int, no_browser: bool, operator: Path, as_json: bool) -> None:
    """Show runs, sites and the audit log in a browser.

    The page is read-only and is served on this machine's loopback address until you press Ctrl-C. Its link contains a
    token that is new at each launch. Anyone on this machine who has the link can read what you can.
    """
    asyncio.run(_serve(operator, port, no_browser=no_browser, as_json=as_json))


async def _serve(operator: Path, port: int, *, no_browser: bool, as_json: bool) -> None:
    from ...protos.v1 import operations_pb2
    from ...server.api.credentials import CALL_SECONDS, OperatorHome
    from ...server.api.operator import operations
    from ...web.serving import present_link
    from ..dashboard.serving import serve_dashboard

    home = OperatorHome(operator)
    try:
        async with operations(home) as stub:
            await stub.Status(operations_pb2.StatusRequest(), timeout=CALL_SECONDS)
    except ConnectionFailed as error:
        print_warning(f"{error}; the page keeps trying")
    await present_link(serve_dashboard(home, port), no_browser=no_browser, as_json=as_json)
