"""Prices by privacy loss random variables (Gopi, Lee and Wutschitz 2021), as Opacus has them."""

from __future__ import annotations

import importlib.util
import warnings
from collections.abc import Iterable

from ...errors import ConfigError
from ..events import Event
from .pld import count_steps

ERROR = 0.01  # of ε, which is added to it


def prv_epsilon(events: Iterable[Event], delta: float) -> float | None:
    """The ε of ``losses.known`` events, at most 0.02 above the exact one; None where the numbers fail it.

    They do for tiny δ and large ε (microsoft/prv_accountant#17, meta-pytorch/opacus#601).

    Raises:
        ConfigError: Opacus is not installed.
    """
    if importlib.util.find_spec("opacus") is None:
        raise ConfigError('accountant "prv" needs Opacus', hint="pip install 'foedus[torch]', or use pld")
    from opacus.accountants import PRVAccountant

    accountant = PRVAccountant()
    accountant.history = [(z, q, steps) for (z, q), steps in sorted(count_steps(events).items())]
    if not accountant.history:
        return 0.0
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # what they are about ends as None
            found = float(accountant.get_epsilon(delta, eps_error=ERROR))
    except (ArithmeticError, RuntimeError, ValueError, MemoryError):
        return None
    return found if found > 0 else None
