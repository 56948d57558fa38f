"""A member's local work for AND gates. A slot is an index into the member's three shares.

Shape suffixes: S slots, T cross terms whose pads the member knows.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

import numpy as np

from . import compiled
from .planes import WORD, Words

Terms: TypeAlias = Sequence[tuple[int, int]]


def multiply_in_numpy(x_S: Words, y_S: Words, pads_T: Words, terms: Terms) -> Words:
    """Return the member's shares of x AND y, without the cross terms that it has yet to receive.

    Args:
        pads_T: One pad per term, each in the shape of one share of the product. They are modified in place.
        terms: The slots (g, h) of each term. Its pad goes into slot g. Unless h is -1, which stands for the share that
            the member lacks, the term is added to the pad, and the result goes into slot h.
    """
    product_S: Words = np.bitwise_and(x_S, y_S, order="C")
    scratch = np.empty_like(product_S[0])
    for (g, h), pad in zip(terms, pads_T, strict=True):
        product_S[g] ^= pad
        if h >= 0:
            pad ^= np.bitwise_and(x_S[g], y_S[h], out=scratch)
            pad ^= np.bitwise_and(x_S[h], y_S[g], out=scratch)
            product_S[h] ^= pad
    return product_S


def multiply_locally(x_S: Words, y_S: Words, pads_T: Words, terms: Terms) -> Words:
    """Compute ``multiply_in_numpy``, in C if the library is available."""
    # The C function broadcasts only y, and only along the last axis but one.
    fits = x_S.ndim > 2 and y_S.shape in (x_S.shape, (*x_S.shape[:-2], 1, x_S.shape[-1])) and x_S.size
    if not fits or (library := compiled.find_library()) is None:
        return multiply_in_numpy(x_S, y_S, pads_T, terms)
    if len(x_S) != 3 or pads_T.shape != (len(terms), *x_S.shape[1:]) or pads_T.dtype != WORD or not pads_T.flags.carray:
        raise ValueError(f"pads of shape {pads_T.shape} do not fit {len(terms)} terms of shares of shape {x_S.shape}")
    if not all(0 <= g < 3 and -1 <= h < 3 and g != h for g, h in terms):
        raise ValueError(f"the terms {terms} are not pairs of slots")
    arrays = np.ascontiguousarray(x_S, WORD), np.ascontiguousarray(y_S, WORD), np.empty(x_S.shape, WORD), pads_T
    slots, length = bytes(slot % 256 for term in terms for slot in term), x_S.shape[-1]
    sizes = x_S[0].size // length, x_S.size // y_S.size, length
    library.foedus_multiply(*(array.ctypes.data for array in arrays), slots, len(terms), *sizes)
    return arrays[2]
