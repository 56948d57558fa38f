"""The plans that can share the noise of DP-SGD between their sites (``privacy.noise = "shared"``)."""

from __future__ import annotations

from collections.abc import Iterator

from ..core.conflict import Conflict
from ..plan import Plan


def list_shared_noise_conflicts(plan: Plan) -> Iterator[Conflict]:
    """Refuse shared noise, which sites cannot add yet."""
    if plan.shares_noise:
        yield Conflict("shared-noise/unavailable", 'privacy.noise = "shared" is not available: remove the key')
