"""Admission of an upload: the checks of its header, and the record of its acceptance or rejection.

Each secure aggregation mode subclasses ``Upload`` for the files that its sites send. Only ``scan`` is asynchronous, so
that a round cannot close between a check and its write.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from ...algorithms.extras import build_update_layout
from ...errors import FoedusError, LayoutMismatch, StaleRound
from ...models.layout import Layout
from ...protos.bounds import MAX_INLINE_BYTES
from ...protos.messages import Receipt, UploadHeader
from ..federation import Federation
from ..storage.records import Participation, Round, RoundState, Run, RunState, Verdict
from .buffer import check_staleness, find_target_round

T = TypeVar("T")


class Upload:
    """One file that a site sends for a round. The receiver repeats ``find_receipt`` and ``check`` after each await."""

    def __init__(self, fed: Federation, site: str, header: UploadHeader) -> None:
        self.fed = fed
        self.site = site
        self.header = header

    @property
    def path(self) -> Path:
        """Where the file is kept once it is complete."""
        return self.fed.inbox.update(self.header.run, self.header.round, self.site)

    def find_receipt(self, round: Round, part: Participation) -> Receipt | None:
        """Return the receipt if the upload is already decided, otherwise None. Errors are not recorded."""
        return find_receipt(part, self.header)

    def check(self, run: Run, round: Round, layout: Layout) -> bool:
        """Validate the header against the round that assigned it, and return whether the update is late.

        Raises:
            StaleRound: The update starts from another model, or is too late to use.
            LayoutMismatch: Its layout or size is wrong.
            InvalidUpdate: It is not an upload of this mode.
        """
        _require_assigned_model(run, round, self.header, layout)
        self.check_header(run, round, build_update_layout(run.plan.algorithm, layout, round.number))
        return _is_late(self.fed, run, round, self.header)

    def check_header(self, run: Run, round: Round, layout: Layout) -> None:
        """Check what the mode requires of the header, given the update's layout. Raises like ``check``."""
        self.require_size(layout.update_bytes)

    def require_size(self, expected: int) -> None:
        """Raise LayoutMismatch unless the file has the expected number of bytes."""
        if self.header.num_bytes != expected:
            raise LayoutMismatch(f"the update has {self.header.num_bytes} bytes, but the run's model needs {expected}")

    async def scan(self, layout: Layout, path: Path) -> None:
        """Check the complete file as far as the server can read it, or raise InvalidUpdate or SecureSumFailed."""

    def accept(self, *, late: bool) -> Receipt:
        """Record a valid upload, whose file is at ``path``."""
        fed, site, header = self.fed, self.site, self.header
        verdict = Verdict.LATE if late else Verdict.ACCEPTED
        self.record(verdict)
        if not self.is_awaited():
            fed.collector.settle(site, header.work, accepted=not late)
        fed.metrics.count_update(verdict)
        fed.metrics.count_bytes("up", header.num_bytes)
        fed.feed.publish(f"update_{verdict}", run=header.run, round=header.round, site=site, metrics=header.metrics)
        return Receipt(True)

    def record(self, verdict: Verdict) -> None:
        """Store the status of a valid upload."""
        self.fed.participations.settle(self.header.work, self.site, verdict, upload=self.header)

    def is_awaited(self) -> bool:
        """Return whether the round needs another response of the site, although this upload is recorded."""
        return False

    def reject(self, error: FoedusError, *, late: bool = False) -> Receipt:
        """Record an upload that cannot be used."""
        fed, site, header = self.fed, self.site, self.header
        verdict = Verdict.LATE if late or isinstance(error, StaleRound) else Verdict.REJECTED
        fed.participations.settle(header.work, site, verdict, code=error.code, reason=str(error))
        fed.collector.settle(site, header.work, accepted=False)
        fed.metrics.count_update(verdict, error.code)
        fed.feed.publish(f"update_{verdict}", run=header.run, round=header.round, site=site, detail=str(error))
        return Receipt(False, error.code, str(error))


async def process_bytes(num_bytes: int, function: Callable[..., T], *arguments: object) -> T:
    """Call a function that reads ``num_bytes`` in a thread, unless the switch would cost more than the work."""
    return function(*arguments) if num_bytes <= MAX_INLINE_BYTES else await asyncio.to_thread(function, *arguments)


def find_receipt(part: Participation, header: UploadHeader) -> Receipt | None:
    """Return the receipt if the site's participation is already decided, otherwise None."""
    if part.verdict in (Verdict.ACCEPTED, Verdict.LATE) and part.sha256 is not None:
        if part.sha256 == header.sha256:
            return Receipt(True)
        return Receipt(False, StaleRound.__name__, "another update of the same site was already accepted")
    cancelled = part.verdict is Verdict.ABSENT and bool(part.code)
    if cancelled or part.verdict in (Verdict.REJECTED, Verdict.REFUSED, Verdict.LATE):
        return Receipt(False, part.code or StaleRound.__name__, part.reason or f"the site was {part.verdict}")
    return None


def _require_assigned_model(run: Run, round: Round, header: UploadHeader, layout: Layout) -> None:
    if run.state.terminal and run.state is not RunState.FAILED:  # a failed run can be resumed
        raise StaleRound(f"run {run.id} is {run.state}")
    if run.plan.gossip is not None:
        raise StaleRound(f"run {run.id} is a gossip run and accepts no uploads")
    if header.model_sha256 != round.base_sha256:
        raise StaleRound(
            f"the update starts from model {header.model_sha256[:12]}…, but round {round.number} starts from "
            f"{round.base_sha256[:12]}…"
        )
    if header.layout_sha256 != layout.digest:
        raise LayoutMismatch(
            "the update's tensor names, shapes or types differ from those of the run's model",
            hint="use the same model architecture as the run's initial model",
        )


def _is_late(fed: Federation, run: Run, round: Round, header: UploadHeader) -> bool:
    if round.state is RoundState.COLLECTING:
        return False
    newest = fed.rounds.last(run.id)
    if newest is not None and run.plan.buffer is not None and not header.masked:
        if reason := check_staleness(run.plan.buffer, find_target_round(newest) - round.number):
            raise StaleRound(reason)
        return False
    if run.plan.cohort.late == "drop":
        raise StaleRound(f"round {round.number} has closed, and late updates are dropped")
    open_next = newest is not None and (newest.number, newest.state) == (round.number + 1, RoundState.COLLECTING)
    if open_next or newest == round:
        return True
    raise StaleRound(f"round {round.number} has closed, and so has the one after it: the update is too late to use")
