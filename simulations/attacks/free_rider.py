"""The free-rider attack (Lin, Du and Liu 2019; Fraboni, Vidal and Lorenzi 2021).

Shape suffixes: H honest updates, D parameters.
"""

from __future__ import annotations

import numpy as np

from .knowledge import Knowledge, Reals
from .simple import gaussian


def free_rider(known: Knowledge, *, repeat: bool = False, noise: float = 0.0) -> Reals:
    """Return a zero update, or with ``repeat`` the previous global update, disguised by N(0, noise²).

    Free riders obtain the model without training, which slows convergence. Without noise their updates are identical,
    so Krum prefers them. In the first round, the previous update counts as zero.
    """
    last_D = known.last_D if repeat and known.last_D is not None else np.zeros(known.honest_HD.shape[1])
    return last_D + gaussian(known, sigma=noise)
