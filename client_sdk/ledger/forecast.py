"""The cost of a whole run before it starts, without I/O."""

from __future__ import annotations

from ...plan import ExamplePrivacy
from .settings import DatasetSettings

DEFAULT_METRICS_EPSILON = 2.0  # for a plan that states no ε of its own


def choose_metrics_epsilon(privacy: ExamplePrivacy | None, limits: DatasetSettings) -> float:
    """Return the ε of a run's metrics if its plan states none: held-out records are protected like training ones."""
    wanted = DEFAULT_METRICS_EPSILON
    if privacy is not None and privacy.target_epsilon is not None:
        wanted = privacy.target_epsilon
    return min(filter(None, (wanted, limits.max_epsilon, limits.max_epsilon_per_study)))
