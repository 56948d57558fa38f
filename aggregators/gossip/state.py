"""What a site holds of a gossip run, and what it sends to another.

Shape suffixes: D values of the model, K those that are sent, W masked words.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, TypeAlias

import numpy as np
import numpy.typing as npt

from ...errors import InvalidUpdate
from ...layout import first_not_finite

Values: TypeAlias = npt.NDArray[np.floating[Any]]
Words: TypeAlias = npt.NDArray[np.unsignedinteger[Any]]
Arrays: TypeAlias = Mapping[str, npt.NDArray[Any]]

# A site that is heard and hears nobody halves its weight each time. Once nobody takes it any more, it keeps the rest.
MIN_WEIGHT: Final = 2.0**-32
MAX_WEIGHT: Final = 2.0**32  # all sites together have theirs; sums of larger ones might overflow


@dataclass(frozen=True, slots=True, eq=False)
class GossipMessage:
    """What one site sends to another in a round.

    Attributes:
        values_K: float32, flat: the sender's model, or the part that ``chosen_D`` marks; none of who has no model yet.
        weight: the sender's (see ``State``).
        chosen_D: bool; None for all.
        exchanges: how many came before it between the two, where the method counts them.
        words_W: uint64, D + 1 of them: the sender's model under masks, in place of values.
    """

    values_K: Values
    weight: float = 1.0
    chosen_D: npt.NDArray[np.bool_] | None = None
    exchanges: int = 0
    words_W: Words | None = None

    @property
    def ready(self) -> bool:
        """Whether the sender had a model."""
        return self.weight > 0

    @property
    def whole(self) -> bool:
        """Whether it is a model by itself: no part of one, nor a masked one."""
        return self.ready and self.chosen_D is None and self.words_W is None

    def arrays(self) -> dict[str, npt.NDArray[Any]]:
        """For a safetensors file; which values were chosen takes a bit each."""
        found = {"values": self.values_K, "weight": np.array([self.weight]), "exchanges": np.array([self.exchanges])}
        if self.chosen_D is not None:
            found["chosen"] = np.packbits(self.chosen_D)
        if self.words_W is not None:
            found["words"] = self.words_W
        return found

    @staticmethod
    def from_arrays(arrays: Arrays, num_values: int) -> GossipMessage:
        """Read what ``arrays`` gave, from a sender that may send anything.

        Args:
            arrays: by name, already bounded in size.
            num_values: D.

        Raises:
            InvalidUpdate: a part is missing or of another form, or a value is not finite.
        """
        values_K = _part(arrays, "values", np.float32)
        weight = float(_part(arrays, "weight", np.float64, 1)[0])
        exchanges = int(_part(arrays, "exchanges", np.int64, 1)[0])
        chosen_D, num_sent = None, num_values if weight else 0
        if "chosen" in arrays:
            bits = _part(arrays, "chosen", np.uint8, -(-num_values // 8))
            chosen_D = np.unpackbits(bits, count=num_values).view(np.bool_)
            num_sent = int(np.count_nonzero(chosen_D))
        words_W = None
        if "words" in arrays:
            words_W, num_sent = _part(arrays, "words", np.uint64, num_values + 1), 0
        if len(values_K) != num_sent:
            raise InvalidUpdate(f"the parcel has {len(values_K)} values, expected {num_sent}")
        if first_not_finite(values_K) is not None or exchanges < 0:
            raise InvalidUpdate("the parcel holds a value that is not finite, or a count below 0")
        if weight and not MIN_WEIGHT <= weight <= MAX_WEIGHT:
            raise InvalidUpdate(f"the parcel has weight {weight:.3g}, expected 0 or 2^-32 to 2^32")
        return GossipMessage(values_K, weight, chosen_D, exchanges, words_W)


@dataclass(frozen=True, slots=True, eq=False)
class Link:
    """What two neighbours know of each other, the same on both sides: the models as far as they have been sent.

    Attributes:
        mine_D: this site's model as the neighbour has it.
        theirs_D: the neighbour's as it is here.
        exchanges: how many made it, from 1.
        idle: rounds since the last.
    """

    mine_D: Values
    theirs_D: Values
    exchanges: int
    idle: int = 0


@dataclass(frozen=True, slots=True, eq=False)
class GossipState:
    """A site's part in a gossip run between two rounds.

    Attributes:
        values_D: float32, flat: trainable values, then floating buffers. What is trained and measured.
        weight: n times the site's share of the mean of all: 1 but under push-sum; 0 of who has no model yet.
        links: by neighbour, where the method keeps any.
    """

    values_D: Values
    weight: float = 1.0
    links: Mapping[str, Link] = field(default_factory=dict)

    @property
    def ready(self) -> bool:
        """Whether there is a model to train."""
        return self.weight > 0

    @property
    def whole(self) -> GossipMessage:
        """All of the model."""
        return GossipMessage(self.values_D, self.weight)

    def apply_training(self, values_D: Values) -> GossipState:
        """After local training made ``values_D`` of the model.

        What training adds counts the same from every site, so that a model of weight w moves by 1/w of it
        (Assran et al. 2019, algorithm 1, where the step is made on w times the model).
        """
        if self.weight != 1:
            values_D = (self.values_D + (values_D - self.values_D) / self.weight).astype(self.values_D.dtype)
        return replace(self, values_D=values_D)

    def arrays(self) -> dict[str, npt.NDArray[Any]]:
        """For a safetensors file."""
        found = {"values": self.values_D, "weight": np.array([self.weight])}
        for name, link in self.links.items():
            counts = np.array([link.exchanges, link.idle])
            found |= {f"mine/{name}": link.mine_D, f"theirs/{name}": link.theirs_D, f"counts/{name}": counts}
        return found

    @staticmethod
    def from_arrays(arrays: Arrays) -> GossipState:
        """Read what ``arrays`` gave."""
        names = [key.removeprefix("counts/") for key in arrays if key.startswith("counts/")]
        links = {
            name: Link(arrays[f"mine/{name}"], arrays[f"theirs/{name}"], *arrays[f"counts/{name}"].tolist())
            for name in names
        }
        return GossipState(arrays["values"], float(arrays["weight"][0]), links)


JOINING = GossipState(np.empty(0, np.float32), weight=0.0)  # who has no model yet


def _part(arrays: Arrays, name: str, dtype: type[np.generic], length: int | None = None) -> npt.NDArray[Any]:
    part = arrays.get(name)
    if part is None or part.dtype != dtype or part.ndim != 1 or length not in (None, len(part)):
        seen = "nothing" if part is None else f"{part.dtype} of shape {part.shape}"
        expected = f"{np.dtype(dtype)} of shape ({'any' if length is None else length},)"
        raise InvalidUpdate(f"the parcel holds {seen} as {name}, expected {expected}")
    return part
