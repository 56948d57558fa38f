"""The server's aggregation and optimizer step, applied to in-memory training results."""

from __future__ import annotations

import hashlib
import shutil
import weakref
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import mkdtemp

from ...aggregators.aggregator import Aggregator
from ...algorithms.compression.stream import Chunk
from ...algorithms.extras import build_update_layout
from ...algorithms.interface import Tensors
from ...algorithms.interface.server_round import Trend
from ...algorithms.registry import algorithm_for
from ...algorithms.tuning.run_structure import get_structure
from ...client_sdk.task import LocalResult
from ...client_sdk.trainer.encoding import encode_result
from ...core.files import disable_fsync, remove_path, storage_errors
from ...errors import ProtocolError, TooFewUpdates
from ...models.layout import Layout, drop_frozen
from ...models.modelfile import Model, ModelFile, write_model
from ...models.site_state import SiteState
from ...plan import Plan
from ...server.model_update.aggregate import StepContext
from ...server.model_update.algorithm_state import AlgorithmState
from ...server.model_update.optimizers import ServerOptimizer
from ...server.model_update.plain import SiteUpdate, aggregate_by_rule
from ...server.model_update.selection import draw_seed
from ...server.model_update.step import advance_model
from ...server.model_update.update_file import UpdateFile, scan
from ...server.storage.blobs import WrittenFile
from ...server.storage.records import Notice
from .links import Links


@dataclass(frozen=True, slots=True)
class NextModel:
    """The next global model, why sites were excluded from it, the algorithm's notices and the sites' weights."""

    model: Model
    excluded: Mapping[str, str]
    notices: tuple[Notice, ...] = ()
    weights: Mapping[str, float | None] = field(default_factory=dict)


class ModelUpdater:
    """Computes a run's successive global models with the server's own code.

    Rule, algorithm and optimizer state is kept in a temporary folder, which is deleted with this object.

    Args:
        aggregator: The aggregation rule.
        optimizer: The server optimizer.
        reference_site: The trusted site, for a rule that scores updates against a reference.
        plan: The plan, if there is one. The model step then takes its optimizer and algorithm from it.
        links: The links that compress and count the traffic, if any.

    Attributes:
        broadcast: The vectors that the algorithm sends with the latest model.
    """

    def __init__(
        self,
        aggregator: Aggregator,
        optimizer: ServerOptimizer,
        reference_site: str | None = None,
        plan: Plan | None = None,
        links: Links | None = None,
    ) -> None:
        self.broadcast: Tensors = {}
        self._plan = plan
        self._links = links
        self.aggregator = aggregator
        self.optimizer = optimizer
        self.reference_site = reference_site
        self._folder = Path(mkdtemp(prefix="foedus-rounds-"))
        self._optimizer_state: Path | None = None
        self._aggregator_state: Path | None = None
        self._scores: dict[str, float] = {}
        self._number = 0
        weakref.finalize(self, shutil.rmtree, self._folder, ignore_errors=True)

    @disable_fsync()
    def step(
        self,
        received: Model,
        results: Mapping[str, LocalResult],
        num_invalid: int = 0,
        states: Mapping[str, SiteState] | None = None,
        trend: Trend = "unknown",
    ) -> NextModel:
        """Aggregate one round's results into the next model.

        Args:
            received: The model that all sites trained from.
            results: The training results by site. Those with non-finite values are excluded.
            num_invalid: The number of additional replies that could not be parsed.
            states: Each site's state, in which compression stages its residual.
            trend: See ``ServerRound.trend``.

        Raises:
            FoedusError: Aggregation failed. Rule and optimizer state is unchanged.
        """
        self._number += 1
        layout = drop_frozen(received.layout)  # the base stays in memory
        model = write_model(self._scratch("received"), replace(received, layout=layout, frozen={}))
        plan = self._plan
        sent = build_update_layout(plan.algorithm if plan else None, received.layout, self._number)
        updates: dict[str, SiteUpdate] = {}
        digests: list[str] = []
        excluded: dict[str, str] = {}
        for index, (site, result) in enumerate(sorted(results.items())):
            try:
                blocks: Iterable[Chunk] = encode_result(received, result)
                if self._links is not None and states is not None:
                    blocks = self._links.upload(self._number, site, sent, blocks, states[site])
                file, sha256 = _write_update(self._scratch(f"update-{index}"), blocks, sent)
                updates[site] = SiteUpdate(file, result.num_examples, self._number)
                digests.append(sha256)
            except ProtocolError as error:
                excluded[site] = str(error)
        if not updates.keys() - {self.reference_site}:
            raise TooFewUpdates(f"{'only the reference' if updates else 'no'} site has sent a valid update")
        if self.reference_site is not None and self.reference_site not in updates:
            raise TooFewUpdates(f"reference site {self.reference_site} has sent no valid update")
        context = StepContext(
            number=self._number,
            model=model,
            optimizer_state=self._optimizer_state,
            aggregator_state=self._aggregator_state,
            central_dp=None,
            scratch=self._scratch,
            workers=None,
            scores=self._scores,
            structure=get_structure(plan.algorithm if plan else None),
            whole_layout=received.layout,
            trend=trend,
        )
        aggregate = aggregate_by_rule(
            self.aggregator,
            context,
            updates,
            seed=draw_seed("", self._number, digests),
            num_invalid=num_invalid + len(excluded),
            reference_site=self.reference_site,
        )
        step = advance_model(plan or self.optimizer, context, aggregate)
        self._optimizer_state, self._aggregator_state = _path(step.state), _path(step.aggregator_state)
        for site, score in aggregate.scores.items():
            if score.score is not None:
                self._scores[site] = score.score
            if not score.counted:
                excluded[site] = score.reason or "it was trained on no examples"
        path, links = step.model.path, self._links
        if links is not None:
            path = links.publish(self._number, model.path, step.model, self._scratch("download"))
        next_model = replace(ModelFile.open(path).read(), layout=received.layout, frozen=received.frozen)
        self._keep_only({self._optimizer_state, self._aggregator_state, links.residual if links else None})
        self.broadcast = self._read_broadcast()
        weights = {site: score.weight for site, score in aggregate.scores.items()}
        return NextModel(next_model, excluded, step.notices, weights)

    def _read_broadcast(self) -> Tensors:
        algorithm = algorithm_for(self._plan.algorithm if self._plan else None)
        if algorithm is None or not algorithm.has_server_half() or self._aggregator_state is None:
            return {}
        return AlgorithmState.open(self._aggregator_state).read_broadcast()

    def _scratch(self, name: str) -> Path:
        return self._folder / f"{self._number}-{name}"

    def _keep_only(self, kept: Iterable[Path | None]) -> None:
        for path in set(self._folder.iterdir()) - set(kept):
            remove_path(path)


def _path(written: WrittenFile | None) -> Path | None:
    return None if written is None else written.path


def _write_update(path: Path, blocks: Iterable[Chunk], layout: Layout) -> tuple[UpdateFile, str]:
    """Write the update that a site would upload, and return it with its SHA-256."""
    digest = hashlib.sha256()
    with storage_errors(f"writing {path}"), path.open("wb") as file:
        for block in blocks:
            file.write(block)
            digest.update(block)
    scan(layout, path)  # raises on an invalid update
    return UpdateFile(path, layout), digest.hexdigest()
