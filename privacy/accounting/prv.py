"""Privacy loss random variable (PRV) accountant (Gopi, Lee and Wutschitz 2021), using Opacus."""

from __future__ import annotations

import importlib.util
import warnings
from collections.abc import Iterable

from ...errors import ConfigError
from ..events import Event
from .pld import count_steps

ERROR = 0.01  # error bound, which Opacus adds to its estimate of ε


def prv_epsilon(events: Iterable[Event], delta: float) -> float | None:
    """Return the ε of events that satisfy ``has_loss_distributions``, at most 0.02 above the exact value.

    Returns None on numerical failure, as for tiny δ or large ε (microsoft/prv_accountant#17, meta-pytorch/opacus#601).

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
            warnings.simplefilter("ignore")  # numerical failures are reported as None
            epsilon = float(accountant.get_epsilon(delta, eps_error=ERROR))
    except (ArithmeticError, RuntimeError, ValueError, MemoryError):
        return None
    return epsilon if epsilon > 0 else None
