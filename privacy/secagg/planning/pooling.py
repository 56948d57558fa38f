"""Choice of the thresholds with which evaluation metrics are summed. The server and the sites derive the same."""

from __future__ import annotations

from dataclasses import replace

from ....errors import ConfigError
from ....plan import DEFAULT_MIN_SITES, Plan
from ..parameters.colluders import resolve_colluders
from ..parameters.mode_parameters import ModeParameters
from .session import choose_masking_parameters


def choose_pooling_parameters(plan: Plan, num_sites: int) -> ModeParameters:
    """Return the parameters of a masked sum of ``num_sites`` results. Raise ``ConfigError`` if they are too few."""
    colluders = resolve_colluders(plan, num_sites)
    least = max(plan.secure.min_sites, colluders + plan.secure.min_honest)
    if num_sites < least:
        raise ConfigError(f"{num_sites} sites in the roster have evaluated, and {least} are needed")
    # Where the cohort is large enough, also meet the limits of sites that require protection.
    masking = choose_masking_parameters(num_sites, colluders, max(least, DEFAULT_MIN_SITES))
    return replace(masking, min_survivors=min(num_sites, masking.min_survivors))
