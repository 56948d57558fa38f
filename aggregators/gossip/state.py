"""State of a site in a gossip run, and the messages that sites exchange.

Shape suffixes: D model values, K transmitted values, S settings, W unsigned integers ("words") of a masked vector.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, TypeAlias

import numpy as np
import numpy.typing as npt

from ...errors import InvalidUpdate
from ...models.layout import first_not_finite

Values: TypeAlias = npt.NDArray[np.floating[Any]]
Words: TypeAlias = npt.NDArray[np.unsignedinteger[Any]]
Arrays: TypeAlias = Mapping[str, npt.NDArray[Any]]

# A push-sum site that only sends halves its weight each round. Peers reject its messages below this weight.
MIN_WEIGHT: Final = 2.0**-32
MAX_WEIGHT: Final = 2.0**32  # weights sum to the number of sites; larger ones could overflow
MAX_SCORES: Final = 256  # the highest scores, which must fit in the header of a message
MAX_SCORE: Final = 1e12


@dataclass(frozen=True, slots=True, eq=False)
class GossipMessage:
    """Message from one site to another in a gossip round.

    Attributes:
        values_K: The flat float32 model, or its changes at ``chosen_D``. Empty if the sender has no model yet.
        weight: The sender's ``GossipState.weight``.
        chosen_D: Boolean mask of the transmitted coordinates, or None for all.
        exchanges: Number of earlier exchanges on this link (CHOCO only).
        words_W: The masked model as D + 1 uint64 values, sent instead of ``values_K``.
    """

    values_K: Values
    weight: float = 1.0
    chosen_D: npt.NDArray[np.bool_] | None = None
    exchanges: int = 0
    words_W: Words | None = None

    @property
    def ready(self) -> bool:
        """True if the sender had a model."""
        return self.weight > 0

    @property
    def whole(self) -> bool:
        """True if the message holds a full model that is neither compressed nor masked."""
        return self.ready and self.chosen_D is None and self.words_W is None

    def arrays(self) -> dict[str, npt.NDArray[Any]]:
        """Return the arrays for a safetensors file. ``chosen_D`` is packed to one bit per coordinate."""
        arrays = {"values": self.values_K, "weight": np.array([self.weight]), "exchanges": np.array([self.exchanges])}
        if self.chosen_D is not None:
            arrays["chosen"] = np.packbits(self.chosen_D)
        if self.words_W is not None:
            arrays["words"] = self.words_W
        return arrays

    @staticmethod
    def from_arrays(arrays: Arrays, num_values: int) -> GossipMessage:
        """Parse an untrusted message for a model of ``num_values`` values. The caller must bound its size.

        Raises:
            InvalidUpdate: An array is missing or malformed, or a value is not finite.
        """
        values_K = _read_array(arrays, "values", np.float32)
        weight = float(_read_array(arrays, "weight", np.float64, 1)[0])
        exchanges = int(_read_array(arrays, "exchanges", np.int64, 1)[0])
        chosen_D, num_sent = None, num_values if weight else 0
        if "chosen" in arrays:
            bits = _read_array(arrays, "chosen", np.uint8, -(-num_values // 8))
            chosen_D = np.unpackbits(bits, count=num_values).view(np.bool_)
            num_sent = int(np.count_nonzero(chosen_D))
        words_W = None
        if "words" in arrays:
            words_W, num_sent = _read_array(arrays, "words", np.uint64, num_values + 1), 0
        if len(values_K) != num_sent:
            raise InvalidUpdate(f"the peer message has {len(values_K)} values, expected {num_sent}")
        if first_not_finite(values_K) is not None or exchanges < 0:
            raise InvalidUpdate("the peer message has a value that is not finite, or a negative exchange count")
        if weight and not MIN_WEIGHT <= weight <= MAX_WEIGHT:
            raise InvalidUpdate(f"the peer message has weight {weight:.3g}, expected 0 or 2^-32 to 2^32")
        return GossipMessage(values_K, weight, chosen_D, exchanges, words_W)


@dataclass(frozen=True, slots=True, eq=False)
class Link:
    """CHOCO estimates of two neighbours' models, identical at both ends of their link.

    Attributes:
        mine_D: The neighbour's estimate of this site's model.
        theirs_D: This site's estimate of the neighbour's model.
        exchanges: Number of completed exchanges, at least 1.
        idle: Rounds since the last exchange.
    """

    mine_D: Values
    theirs_D: Values
    exchanges: int
    idle: int = 0


@dataclass(frozen=True, slots=True, eq=False)
class TrainingStart:
    """The weights from which a site has trained in a round, and the automatic DP-SGD settings of that round."""

    trainable_D: Values
    settings_S: Values


@dataclass(frozen=True, slots=True, eq=False)
class GossipState:
    """State of a site between two gossip rounds.

    Attributes:
        values_D: The flat float32 model to train and evaluate: trainable values, then floating-point buffers.
        weight: Push-sum mass, n times the site's share of the global mean. 1 for other methods; 0 without a model.
        links: CHOCO estimates, by neighbour.
        scores: For the rule "agreement", each site's score.
        start: For that rule, the start of the training that produced this model. It never leaves the site.
    """

    values_D: Values
    weight: float = 1.0
    links: Mapping[str, Link] = field(default_factory=dict)
    scores: Mapping[str, float] = field(default_factory=dict)
    start: TrainingStart | None = None

    @property
    def ready(self) -> bool:
        """True if the site has a model to train."""
        return self.weight > 0

    @property
    def whole(self) -> GossipMessage:
        """Message with the full model."""
        return GossipMessage(self.values_D, self.weight)

    def apply_training(self, values_D: Values) -> GossipState:
        """Return the state after local training produced ``values_D``.

        The step is divided by the push-sum weight w, so that every site contributes equally to the global mean (Assran
        et al. 2019, algorithm 1, which applies the step to w times the model).
        """
        if self.weight != 1:
            values_D = (self.values_D + (values_D - self.values_D) / self.weight).astype(self.values_D.dtype)
        return replace(self, values_D=values_D)

    def arrays(self) -> dict[str, npt.NDArray[Any]]:
        """Return the arrays for a safetensors file."""
        arrays = {"values": self.values_D, "weight": np.array([self.weight])}
        for name, link in self.links.items():
            counts = np.array([link.exchanges, link.idle])
            arrays |= {f"mine/{name}": link.mine_D, f"theirs/{name}": link.theirs_D, f"counts/{name}": counts}
        if self.start is not None:
            arrays |= {"start": self.start.trainable_D, "settings": self.start.settings_S}
        return arrays | encode_scores(self.scores)

    @staticmethod
    def from_arrays(arrays: Arrays) -> GossipState:
        """Restore a state from the output of ``arrays``."""
        names = [key.removeprefix("counts/") for key in arrays if key.startswith("counts/")]
        links = {
            name: Link(arrays[f"mine/{name}"], arrays[f"theirs/{name}"], *arrays[f"counts/{name}"].tolist())
            for name in names
        }
        start = None
        if "start" in arrays:
            start = TrainingStart(arrays["start"], arrays["settings"])
        return GossipState(arrays["values"], float(arrays["weight"][0]), links, decode_scores(arrays), start)


JOINING = GossipState(np.empty(0, np.float32), weight=0.0)  # a site that has no model yet


def encode_scores(scores: Mapping[str, float]) -> dict[str, npt.NDArray[Any]]:
    """Return the highest positive scores as arrays for a safetensors file."""
    ranked = sorted((score, site) for site, score in scores.items() if score)
    return {f"score/{site}": np.array([score], np.float64) for score, site in ranked[-MAX_SCORES:]}


def decode_scores(arrays: Arrays) -> dict[str, float]:
    """Parse the output of ``encode_scores`` from an untrusted peer. Raise InvalidUpdate if it is invalid."""
    keys = [key for key in arrays if key.startswith("score/")]
    scores = {key.removeprefix("score/"): float(_read_array(arrays, key, np.float64, 1)[0]) for key in keys}
    if not all(0 <= score <= MAX_SCORE for score in scores.values()):
        raise InvalidUpdate(f"the peer message has a score outside the range from 0 to {MAX_SCORE:g}")
    return scores


def _read_array(arrays: Arrays, name: str, dtype: type[np.generic], length: int | None = None) -> npt.NDArray[Any]:
    array = arrays.get(name)
    if array is None or array.dtype != dtype or array.ndim != 1 or length not in (None, len(array)):
        actual = "nothing" if array is None else f"{array.dtype} of shape {array.shape}"
        expected = f"{np.dtype(dtype)} of shape ({'any' if length is None else length},)"
        raise InvalidUpdate(f"the peer message has {actual} as {name}, expected {expected}")
    return array
