"""The inputs of the model step: the state that a round starts from, and the aggregate that its mode computes.

Shape suffix: N rows.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import numpy.typing as npt

from ...aggregators.compute.rows import Rows
from ...aggregators.compute.workers import Threads
from ...aggregators.decision import Combination
from ...algorithms.interface.server_round import Trend
from ...models.layout import Layout
from ...models.modelfile import ModelFile
from ..storage.blobs import WrittenFile
from ..storage.records import NoisedRelease, Notice, UpdateScore
from .central_dp import CentralDpRound
from .update_file import UpdateFile


@dataclass(frozen=True, slots=True)
class StepContext:
    """The state that a round starts from, and the resources for computing the next model.

    Attributes:
        number: The round's number, starting at 1.
        model: The model that the step updates, or the initial one if the mode hides the model.
        optimizer_state: The server optimizer's state after the previous round, if any.
        aggregator_state: The state of the aggregation rule or of the algorithm after the previous round, if any.
        central_dp: The round's noise keys and clip norm, or None without central DP.
        scratch: Maps a name to a path that no other round or attempt uses.
        workers: The executor for blocks, or None for threads in this process.
        scores: Each site's latest score, if the rule carries scores over the rounds.
        structure: The run's encoded model structure, if it has one.
        whole_layout: The layout with its frozen tensors, if ``model`` was written without them.
        trend: See ``ServerRound.trend``.
    """

    number: int
    model: ModelFile
    optimizer_state: Path | None
    aggregator_state: Path | None
    central_dp: CentralDpRound | None
    scratch: Callable[[str], Path]
    workers: Threads | None
    scores: Mapping[str, float] = field(default_factory=dict)
    structure: str = ""
    whole_layout: Layout | None = None
    trend: Trend = "unknown"


@dataclass(frozen=True, slots=True, eq=False)
class RuleState:
    """What a stateful aggregation rule has read, and what it keeps for the next round.

    Attributes:
        reference: The rows to which the combination's weights after the first N apply.
        histories: The update histories including this round, if the rule keeps them.
        keeps_update: Whether the combined update is the next round's reference.
    """

    reference: Rows | None = None
    histories: WrittenFile | None = None
    keeps_update: bool = False


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Aggregate:
    """What a mode has learnt from a round's updates. The combined update is not computed until the model step.

    Attributes:
        rows: The files to combine: the sites' updates, or their mean.
        combination: The combination of the rows' trainable values.
        buffers: The combination of their buffers, counters and an algorithm's extras.
        scores: The weight, score and exclusion reason of each site's update.
        sites: The sites that have weight in the combination.
        total_weight: The sum of their weights.
        norm_bound: The L2 bound on each site's update, to which central DP calibrates its noise. None unless the
            combination is a sum of clipped updates with equal weights.
        norms_N: The rows' L2 norms before clipping, from which adaptive clipping derives the next bound.
        clipped: Whether a site scaled its update down to fit secure aggregation or its policy.
        equal_weights: Whether secure aggregation ignored the example counts, whatever the plan says.
        rule_state: The state of the aggregation rule. Rules keep none under secure aggregation.
        noised: The privacy record of the noise that the sites added, under distributed DP.
        notices: Warnings that the result may differ from what the plan asks for.
    """

    rows: Sequence[UpdateFile]
    combination: Combination
    buffers: Combination
    scores: Mapping[str, UpdateScore]
    sites: tuple[str, ...]
    total_weight: int
    norm_bound: float | None
    norms_N: npt.NDArray[np.float64] | None = None
    clipped: bool = False
    equal_weights: bool = False
    rule_state: RuleState = RuleState()
    noised: NoisedRelease | None = None
    notices: tuple[Notice, ...] = ()


@dataclass(frozen=True, slots=True)
class EncryptedAggregate:
    """The result of a mode that hides the model. The sum is the next model, so there is no model step to take."""

    model: WrittenFile
    scores: Mapping[str, UpdateScore]
