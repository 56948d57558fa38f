"""Fixed-point encoding of a site's model, such that the sum of the encodings gives the weighted mean.

A site encodes its weight times its model's offset from the run's initial model. One sum therefore gives the whole next
model, and a site that joins late needs no earlier round.

Shape suffixes: D trainable values, B buffers and counters, W words.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final, TypeAlias

import numpy as np
import numpy.typing as npt

from ...errors import Corrupt, InvalidUpdate
from ...models.layout import Layout
from ...models.modelfile import Model
from .ciphertexts import NUM_SLOTS, PLAIN_MODULUS

Words: TypeAlias = npt.NDArray[np.int64]
Floats: TypeAlias = npt.NDArray[np.float64]

MAX_SITES: Final = 1024  # in one sum
EQUAL_WEIGHT: Final = 1024  # of each site if examples do not count; a weight of 1 would lose precision
_SCALE: Final = 2.0**20
_MAX_WORD: Final = PLAIN_MODULUS // 2 // MAX_SITES
_LIMB: Final = 2.0**40  # buffers and counters can be far larger than weights, so each takes two words


def count_ciphertexts(layout: Layout) -> int:
    """Return the number of ciphertexts that hold a model and its weight."""
    num_words = layout.num_trainable + 2 * (layout.num_sent_buffers + layout.num_counters) + 1
    return -(-num_words // NUM_SLOTS)


def encode_model(initial: Model, trained: Model, weight: int) -> Words:
    """Return the words of a trained model, padded to whole ciphertexts.

    Raises:
        InvalidUpdate: A value is so far from the initial model that a sum could overflow.
    """
    scaled_D = np.rint((trained.trainable_D.astype(np.float64) - initial.trainable_D) * (weight * _SCALE))
    scaled_B = np.rint((_join_buffers(trained) - _join_buffers(initial)) * (weight * _SCALE))
    high_B, low_B = np.divmod(scaled_B, _LIMB)
    parts = (scaled_D, high_B, low_B, np.array([weight]))
    if not all(np.abs(part).max(initial=0) <= _MAX_WORD for part in parts):
        raise InvalidUpdate(
            "the trained model is too far from the initial one for homomorphic encryption: a weight's change times "
            f"the site's example count must be below {_MAX_WORD / _SCALE:.1e}",
            hint='lower the learning rate, or set aggregator.weighting = "uniform"',
        )
    words_W = np.zeros(count_ciphertexts(initial.layout) * NUM_SLOTS, np.int64)
    np.concatenate(parts, out=words_W[: sum(map(len, parts))], casting="unsafe")
    return words_W


def decode_mean(initial: Model, total_W: Words) -> Model:
    """Return the weighted mean of the models whose words sum to ``total_W``. Counters are rounded.

    Raises:
        Corrupt: The total weight is not positive.
    """
    layout = initial.layout
    num_buffers = layout.num_sent_buffers + layout.num_counters
    total_D, high_B, low_B, rest = np.split(total_W, np.cumsum([layout.num_trainable, num_buffers, num_buffers]))
    if rest[0] <= 0:
        raise Corrupt("the sites' weights in the encrypted model do not sum to a positive number")
    divisor = float(rest[0]) * _SCALE
    buffers, counters = np.split((high_B * _LIMB + low_B) / divisor, [layout.num_sent_buffers])
    buffers = np.pad(buffers, (0, initial.scale.size))
    return replace(
        initial,
        trainable_D=(initial.trainable_D + total_D / divisor).astype(np.float32),
        buffers_B=(initial.buffers_B + buffers).astype(np.float32),
        counters_C=initial.counters_C + np.rint(counters).astype(np.int64),
    )


def _join_buffers(model: Model) -> Floats:
    return np.concatenate([model.buffers_B[: model.layout.num_sent_buffers], model.counters_C], dtype=np.float64)
