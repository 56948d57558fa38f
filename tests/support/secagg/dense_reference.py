"""In-memory reference for the secret-sharing arithmetic of dealers and holders, which foedus computes in chunks.

Shape suffixes: N dealers, L columns of a block, B bits.
"""

from __future__ import annotations

import numpy as np
from foedus.extensions.frozen_modes.sharing.dealer_checks import combine_randomly
from foedus.extensions.frozen_modes.sharing.field import Elements, Stream, add
from foedus.extensions.frozen_modes.sharing.packing import Packing, append_random_rows


def hidden_blocks(packing: Packing, vector: Elements, stream: Stream) -> Elements:
    """The vector, padded with zeros, as K rows, and T uniform rows below them: (K + T) x L.

    ``deal`` makes the shares of them; the dealer needs the first K again for its bits.
    """
    blocks = np.zeros((packing.blocks, packing.columns(vector.size)), np.uint64)
    blocks.reshape(-1)[: vector.size] = vector
    return append_random_rows(packing, blocks, stream)


def degree_answers(shares_NL: Elements, bits_NB: Elements, masks_N: Elements, stream: Stream) -> Elements:
    """What a holder answers for each dealer's degree test: ⟨ρ, (share, bits)⟩ + mask, ρ from the public ``stream``.

    Args:
        bits_NB: shares of bits, with no column where none were dealt.
        masks_N: the holder's shares of ``degree_masks``, one from each dealer.
    """
    return add(add(combine_randomly(shares_NL, stream), combine_randomly(bits_NB, stream)), masks_N)
