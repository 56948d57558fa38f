"""Record-level privacy guarantee of a site, worded identically in ledgers, runs and reports."""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import asdict, dataclass
from typing import Any, Literal, TypeAlias

DELTA = 1e-6  # δ at which a result's ε is stated

Unit: TypeAlias = Literal["example", "person"]  # what a neighbouring dataset has blanked
Coverage: TypeAlias = Literal[Unit, "both"]  # "both" describes a release that uses a fixed number of records per person


@dataclass(frozen=True, slots=True, kw_only=True)
class Guarantee:
    """The (ε, δ) guarantee for blanking one ``unit``. ε is infinite after a release without noise.

    Attributes:
        training_epsilon: for a record that was trained on.
        held_out_epsilon: for a record that was evaluated on; None if nothing was evaluated.
        disjoint: whether the two sets are assumed to share no record. If not, every release counts for both.
        unit: "person" covers all of a person's records at the site together, and "example" a single record.
        colluders: with shared noise, the most sites that may collude with the server; otherwise None.
        unmasked_epsilon: with shared noise, the ε of a training record if more sites collude or masking fails.
    """

    training_epsilon: float
    held_out_epsilon: float | None
    delta: float
    disjoint: bool
    unit: Unit = "example"
    colluders: int | None = None
    unmasked_epsilon: float | None = None

    def __str__(self) -> str:
        training, held_out = self._format(self.training_epsilon), self._format(self.held_out_epsilon)
        if self.held_out_epsilon is None:
            note = ""
        elif self.disjoint:
            note = f"; assuming that no {'person' if self.unit == 'person' else 'record'} is in both sets"
        else:
            note = "; the two sets may overlap, so every release counts for both"
        if self.colluders is not None and math.isfinite(self.training_epsilon):
            sites = "1 site colludes" if self.colluders == 1 else f"{self.colluders} sites collude"
            training += (
                f" if secure aggregation holds and at most {sites} with the server (shared noise), and otherwise "
                f"ε = {self.unmasked_epsilon:.4g}"
            )
        return f"training records: {training}; held-out records: {held_out}{note}"

    @property
    def unconditional_epsilon(self) -> float:
        """The ε of a training record that holds without trust in secure aggregation."""
        return self.training_epsilon if self.unmasked_epsilon is None else self.unmasked_epsilon

    def to_json(self) -> dict[str, Any]:
        """Return the fields as JSON values: ε is null where no guarantee holds, and 0 where nothing was evaluated."""
        fields = asdict(self) | {"held_out_epsilon": self.held_out_epsilon or 0.0}
        if self.colluders is None:
            del fields["colluders"], fields["unmasked_epsilon"]
        return {name: None if value == math.inf else value for name, value in fields.items()}

    def _format(self, epsilon: float | None) -> str:
        if epsilon is None:
            return "not evaluated"
        if math.isinf(epsilon):
            return "not protected (exact results left the site)"
        return f"ε = {epsilon:.4g} at δ = {self.delta:g} per {self.unit}"


def find_weakest(guarantees: Collection[Guarantee]) -> Guarantee:
    """Return the guarantee that holds at each of several sites, whose guarantees have one unit."""
    (unit,) = {one.unit for one in guarantees}
    evaluated = [one for one in guarantees if one.held_out_epsilon is not None]
    colluders = min((one.colluders for one in guarantees if one.colluders is not None), default=None)
    return Guarantee(
        training_epsilon=max(one.training_epsilon for one in guarantees),
        held_out_epsilon=max((one.held_out_epsilon or 0.0 for one in evaluated), default=None),
        delta=max(one.delta for one in guarantees),
        disjoint=all(one.disjoint for one in evaluated or guarantees),
        unit=unit,
        colluders=colluders,
        unmasked_epsilon=None if colluders is None else max(one.unconditional_epsilon for one in guarantees),
    )
