"""The decision of a ``GroupRule`` on updates that can be read.

Shape suffixes: N updates, K valid updates, G groups of tensors.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, pairwise

import numpy as np
import numpy.typing as npt

from ..errors import InvalidUpdate
from .compute.engine import squared_distances, squared_norms
from .compute.rows import Rows, ScaledRows, select_columns, select_rows
from .compute.workers import Threads
from .decision import Decision, GroupedSum
from .geometry import Geometry, GroupGeometry, cosines
from .protocols import GroupRule
from .rule_input import RuleInput

_SHRINK = 2.0**-80  # makes the square of any float32 finite


def decide_by_groups(
    rule: GroupRule,
    rows: Rows,
    inputs: RuleInput,
    sizes: Sequence[int],
    scores_N: npt.NDArray[np.float64],
    workers: Threads,
) -> Decision:
    """Run the rule on the valid updates of ``inputs``, and return a decision over all ``rows``.

    Raises:
        InvalidUpdate: The groups do not cover the rows.
    """
    if sum(sizes) != rows.num_columns:
        raise InvalidUpdate(f"the groups of tensors have {sum(sizes)} values, the updates have {rows.num_columns}")
    kept = list(inputs.indices)
    spans = pairwise([0, *accumulate(sizes)])
    measured = [_measure(select_columns(select_rows(rows, kept), *span), workers) for span in spans]
    norms_GK, cosines_GKK = map(np.array, zip(*measured, strict=True))
    decision = rule.judge_groups(GroupGeometry(tuple(sizes), norms_GK * inputs.factors_K, cosines_GKK), scores_N[kept])
    assert isinstance(decision.combination, GroupedSum)  # noqa: S101  (see ``GroupRule``)

    weights_N, factors_GN = np.zeros(rows.num_rows), np.zeros((len(sizes), rows.num_rows))
    weights_N[kept] = decision.combination.weights_N
    factors_GN[:, kept] = decision.combination.factors_GN * inputs.factors_K
    scores_N = scores_N.copy()  # an invalid update does not clear its site's score
    scores_N[kept] = decision.scores_N
    selected = tuple(kept[index] for index in decision.selected)
    return Decision(GroupedSum(weights_N, factors_GN, tuple(sizes)), selected, scores_N)


def _measure(rows: Rows, workers: Threads) -> tuple[npt.NDArray[np.float64], npt.NDArray[np.float64]]:
    """Return the norms and cosines of finite rows. They are normalised first, or a huge one could hide its angles."""
    norms_K = np.sqrt(squared_norms(rows, workers=workers))
    if np.isinf(norms_K).any():
        shrunk_K = np.sqrt(squared_norms(ScaledRows(rows, np.full(rows.num_rows, _SHRINK)), workers=workers))
        norms_K = np.where(np.isinf(norms_K), shrunk_K / _SHRINK, norms_K)
    directions = ScaledRows(rows, 1 / np.where(norms_K > 0, norms_K, 1))
    return norms_K, cosines(Geometry(squared_distances(directions, workers=workers)))
