"""``[datasets.NAME]`` in ``policy.toml``: what all work on a dataset together may cost whoever is in it."""

from __future__ import annotations

import math
from typing import Annotated, Literal

from pydantic import Field, NonNegativeInt

from ...core.configuration import Settings
from ...errors import BudgetExhausted
from ...privacy.events import NoiselessRelease
from .entries import Use

Limit = Annotated[float, Field(gt=0)]


class DatasetSettings(Settings):
    """What a site demands of all that its data are used for, by whichever run or federation.

    Attributes:
        max_epsilon: the most that everything may cost together; None is no limit. Where there is one, nothing leaves
            without noise.
        max_epsilon_per_round: the most that one round may cost by itself; None is no limit.
        delta: δ, with which each ε is found: well below one over the number of examples.
        metrics: exact ones are "charged" like everything else, which without noise no budget allows; or are
            declared "non-private", and leave.
        min_examples: metrics over fewer examples do not leave.
        split: whether training and held-out records have a budget each. With "check" they do if the task shows that
            they are disjoint, with "disjoint" the administrator declares it, and with "shared" they never do.
    """

    max_epsilon: Limit | None = None
    max_epsilon_per_round: Limit | None = None
    delta: Annotated[float, Field(gt=0, lt=1)] = 1e-5
    metrics: Literal["charged", "non-private"] = "charged"
    min_examples: NonNegativeInt = 0
    split: Literal["check", "disjoint", "shared"] = "check"

    @property
    def limited(self) -> bool:
        """Whether there is any limit, so that nothing leaves without noise."""
        return self.max_epsilon is not None or self.max_epsilon_per_round is not None

    def counts(self, use: Use) -> bool:
        """Whether a use has a price."""
        return use.purpose != "evaluation" or self.metrics == "charged" or NoiselessRelease() not in use.events

    def require(self, use: Use, *, alone: float, before: float, after: float) -> None:
        """Check what a use costs: by itself, and with all before it.

        Raises:
            BudgetExhausted: it is too much, with the arithmetic.
        """
        if not self.limited:
            return
        if not math.isfinite(alone):
            raise BudgetExhausted(f"dataset {use.dataset} has a privacy budget, and {_UNNOISED[use.purpose]}")
        if self.max_epsilon_per_round is not None and alone > self.max_epsilon_per_round:
            raise BudgetExhausted(
                f"dataset {use.dataset}: the round costs ε = {alone:.2f} at δ = {self.delta:g}, the site's policy "
                f"allows {self.max_epsilon_per_round:.2f}"
            )
        if self.max_epsilon is not None and not after <= self.max_epsilon:
            costs = f"round costs {after - before:.2f}" if math.isfinite(before) else "something had left without noise"
            raise BudgetExhausted(
                f"the privacy budget of dataset {use.dataset} does not allow this: spent {before:.2f} of "
                f"{self.max_epsilon:.2f}, {costs} (ε at δ = {self.delta:g})"
            )


_UNNOISED = {
    "training": 'the update would have no noise: the plan needs [privacy] with unit = "example"',
    "evaluation": 'metrics have no noise: the plan needs [evaluation.privacy], or the policy metrics = "non-private"',
    "answer": "the answer would be exact: the query needs [noise]",
    "sum": "the secure sum would have no noise: the plan needs some, in [privacy] or [secure]",
}
