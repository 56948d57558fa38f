"""The first and the latest model of recent runs, which a site can use without a request to the server."""

from __future__ import annotations

import logging
from contextlib import nullcontext, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

from ....core.configuration import Settings, validate_json
from ....core.files import disable_fsync, private_folder, remove_path, storage_errors, write
from ....core.logs import log_event
from ....core.recency import mark_newest, sort_oldest_first
from ....errors import FoedusError
from ....models.modelfile import Model, ModelFile, read_base_name
from ....protos.messages import Assignment, Phase, StudyEnd
from ...storage.home import SiteHome
from .store import _replace

log = logging.getLogger(__name__)

RUNS_KEPT = 5


class ReceivedRun(Settings):
    """A run whose latest kept model is the result of ``round``."""

    task: str
    parameters: dict[str, Any]
    round: int
    rounds: int
    dp_sgd: bool = False


@dataclass(frozen=True, slots=True)
class ReceivedStore:
    """The store in a site's home, with a folder for each run."""

    home: SiteHome

    def keep(self, assignment: Assignment, model: Path | bytes) -> None:
        """Keep a job's model if it may be the run's first or last. A failure must not fail the job, and is logged."""
        is_final = assignment.work.phase is Phase.EVALUATE and assignment.work.round >= assignment.rounds
        syncing = nullcontext() if is_final else disable_fsync()  # a sync would slow down every round
        try:
            with storage_errors(f"writing to {self.home.received}"), syncing:
                self._keep(assignment, model)
        except FoedusError as error:
            log_event(log, "model_not_kept", logging.WARNING, error)

    def _keep(self, assignment: Assignment, model: Path | bytes) -> None:
        work = assignment.work
        evaluates = work.phase is Phase.EVALUATE
        round = work.round if evaluates else work.round - 1
        kept = None
        with suppress(FoedusError):  # a power cut can damage a record that was not synced
            kept = self.read(work.run)
        may_be_last = evaluates or work.round >= assignment.rounds
        if kept is not None and (round < kept.round or not may_be_last):
            return
        folder = private_folder(private_folder(self.home.received) / work.run)
        _replace(folder / "latest", model)
        if round == 0:
            _replace(folder / "initial", folder / "latest")
        base = read_base_name(folder / "latest")
        if base is not None:
            _replace(folder / base[0], self.home.bases / base[0])
        parameters = assignment.training.parameters
        dp_sgd = assignment.privacy is not None or (kept is not None and kept.dp_sgd)  # an evaluation may omit it
        record = ReceivedRun(
            task=assignment.task, parameters=parameters, round=round, rounds=assignment.rounds, dp_sgd=dp_sgd
        )
        write(folder / "run.json", record.model_dump_json(), mode=0o600)
        mark_newest(folder / "run.json", self.home.received.glob("*/run.json"))
        for run in self.list_runs(trained=assignment.rounds > 0)[:-RUNS_KEPT]:
            remove_path(self.home.received / run)

    def record_end(self, end: StudyEnd) -> None:
        """Note whether the verdict of a kept run judged an earlier model than the last. A failure is only logged."""
        marker = self.home.received / end.run / "prefers-best"
        try:
            if not end.prefers_best:
                remove_path(marker)
            elif marker.parent.exists() and not marker.exists():
                write(marker, "")
        except (OSError, FoedusError) as error:
            log_event(log, "model_not_kept", logging.WARNING, error)

    def prefers_best(self, run: str) -> bool:
        """Return whether the server has said that a run's verdict judged an earlier model than the last."""
        return (self.home.received / run / "prefers-best").exists()

    def list_runs(self, *, trained: bool | None = None) -> list[str]:
        """Return the IDs of the runs, oldest first. ``trained`` selects those that train, or that only evaluate."""
        runs = [path.parent.name for path in sort_oldest_first(self.home.received.glob("*/run.json"))]
        return [run for run in runs if trained is None or self._trains(run) == trained]

    def _trains(self, run: str) -> bool:
        with suppress(FoedusError):  # a damaged record must still make way for newer runs
            return getattr(self.read(run), "rounds", 1) > 0
        return True

    def read(self, run: str) -> ReceivedRun | None:
        """Return the record of a run, if it is kept."""
        path = self.home.received / run / "run.json"
        with storage_errors(f"reading {path}"):
            return validate_json(ReceivedRun, path.read_text(errors="replace"), str(path)) if path.exists() else None

    def load(self, run: str, which: Literal["initial", "latest"]) -> Model | None:
        """Return a model of a run, if it is kept."""
        path = self.home.received / run / which
        model = ModelFile.open(path).read() if path.exists() else None
        if model is None or model.base is None:
            return model
        return replace(model, frozen=replace(model.base, store=self.home.bases))
