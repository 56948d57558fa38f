"""Turn away a second running copy of a site, such as a cloned virtual machine."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from urllib.parse import unquote

from ...errors import ProtocolError, StoreError
from ...protos.messages import Ping
from ..federation import Federation
from ..monitoring.notice_sources.sites import warn_of_copy
from ..notices import record_notice
from ..sessions import LiveSession

PING_SECONDS = 3.0  # the delay of a reconnection after the network has dropped the old session silently


async def refuse_copy(fed: Federation, site: str, origin: str) -> None:
    """Raise ``ProtocolError`` if the site's present session is alive, and so belongs to another process.

    A site ends its old session before it opens a new one. An ID would not do, because a clone of the memory has it too.
    """
    asked = None
    while True:
        session = fed.sessions.get(site)
        if session is None or session is asked:
            return
        asked = session  # another one may open meanwhile
        if await _answers(session) and fed.sessions.get(site) is session:
            break
    address = unquote(origin).partition(":")[2].rpartition(":")[0] or origin
    if not session.find_copy(fed.clock.now()):
        fed.feed.publish("site_copy_refused", site=site, detail=address)
    session.last_copy = address, fed.clock.now()
    if session.working_on is not None:
        report_copy(fed, session, session.working_on.run)
    raise ProtocolError(
        f"another running copy of site {site} is connected, so this one gets no work",
        hint="stop one of the two; a machine with other data needs its own invitation",
    )


def report_copy(fed: Federation, session: LiveSession, run: str) -> None:
    """Name a site in one of its runs, if it is running twice."""
    if not session.find_copy(fed.clock.now()):
        return
    notice = warn_of_copy(session.site)
    if fed.participations.has_participated(run, session.site) and not fed.runs.has_notice(run, notice.code):
        with suppress(StoreError):
            record_notice(fed, run, notice)


async def _answers(session: LiveSession) -> bool:
    if session.closing:
        return False
    session.answered.clear()
    session.send(Ping())
    try:
        await asyncio.wait_for(session.answered.wait(), PING_SECONDS)
    except TimeoutError:
        return False
    return not session.closing
