"""Rounds of a run in this process, by the server's own step: its rules, optimizers and files, without a server."""

from __future__ import annotations

import hashlib
import shutil
import weakref
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from tempfile import mkdtemp

from ...aggregators.aggregator import Aggregator
from ...client_sdk.rounds.encoding import update_blocks
from ...client_sdk.task import LocalResult
from ...core.files import disable_fsync, storage_errors
from ...errors import ProtocolError, TooFewUpdates
from ...modelfile import Model, ModelFile, write_model
from ...server.model_update.selection import draw_seed, explain_exclusion
from ...server.model_update.step import PreviousStates, run_aggregation_step
from ...server.model_update.update_file import UpdateFile, scan
from ...server.optimizers import ServerOptimizer
from ...server.storage.blobs import WrittenFile


@dataclass(frozen=True, slots=True)
class NextModel:
    """What a round came to: the model, and why each site that has no part in it was left out."""

    model: Model
    left_out: Mapping[str, str]


class ModelUpdater:
    """One run's rounds, one after the other.

    States of the rule and the optimizer lie in a temporary folder, which goes when this object does.

    Args:
        aggregator: the rule.
        optimizer: the server optimizer.
        reference_site: whose update the others are measured by, for a rule that needs one.
    """

    def __init__(self, aggregator: Aggregator, optimizer: ServerOptimizer, reference_site: str | None = None) -> None:
        self.aggregator = aggregator
        self.optimizer = optimizer
        self.reference_site = reference_site
        self._folder = Path(mkdtemp(prefix="foedus-rounds-"))
        self._states = PreviousStates()
        self._number = 0
        weakref.finalize(self, shutil.rmtree, self._folder, ignore_errors=True)

    @disable_fsync()
    def step(self, received: Model, results: Mapping[str, LocalResult], num_worthless: int = 0) -> NextModel:
        """Make the next model of what sites have trained from ``received``.

        Args:
            received: the model that all of them got.
            results: by site; one that holds a value that is not finite is left out.
            num_worthless: how many more answers could not even be read.

        Raises:
            FoedusError: no model comes of it; the next round goes on from the states before this one.
        """
        self._number += 1
        model = write_model(self._scratch("received"), received)
        updates: dict[str, UpdateFile] = {}
        digests: list[str] = []
        left_out: dict[str, str] = {}
        for index, (site, result) in enumerate(sorted(results.items())):
            try:
                updates[site], sha256 = _update(self._scratch(f"update-{index}"), received, result.model)
                digests.append(sha256)
            except ProtocolError as error:
                left_out[site] = str(error)
        if not updates.keys() - {self.reference_site}:
            raise TooFewUpdates("no site has sent an update that can be used")
        if self.reference_site is not None and self.reference_site not in updates:
            raise TooFewUpdates(f"site {self.reference_site}, by which the others are measured, has sent no update")
        made = run_aggregation_step(
            model,
            updates,
            {site: result.num_examples for site, result in results.items()},
            self.aggregator,
            self.optimizer,
            self._states,
            self._scratch,
            seed=draw_seed("", self._number, digests),
            num_worthless=num_worthless + len(left_out),
            reference_site=self.reference_site,
        )
        decision = made.decision
        self._states = PreviousStates(_path(made.step.state), _path(made.step.aggregator_state))
        left_out |= {
            site: explain_exclusion(self.aggregator.name, decision, index)
            for index, site in enumerate(made.hearing.updates)
            if index not in decision.selected
        }
        next_model = ModelFile.open(made.step.model.path).read()
        self._keep_only({self._states.optimizer, self._states.aggregator})
        return NextModel(next_model, left_out)

    def _scratch(self, name: str) -> Path:
        return self._folder / f"{self._number}-{name}"

    def _keep_only(self, kept: Iterable[Path | None]) -> None:
        for path in set(self._folder.iterdir()) - set(kept):
            path.unlink()


def _path(written: WrittenFile | None) -> Path | None:
    return None if written is None else written.path


def _update(path: Path, received: Model, trained: Model) -> tuple[UpdateFile, str]:
    """Write what a site would upload; with its SHA-256."""
    digest = hashlib.sha256()
    with storage_errors(f"writing {path}"), path.open("wb") as file:
        for block in update_blocks(received, trained):
            file.write(block)
            digest.update(block)
    scan(received.layout, path)
    return UpdateFile(path, received.layout), digest.hexdigest()
