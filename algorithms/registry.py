"""Registry of built-in and third-party algorithms.

A package adds an algorithm with an entry point in the group ``foedus.algorithms``. The entry point has the algorithm's
name and refers to a subclass of ``Algorithm``. The server and all sites need the package.
"""

from __future__ import annotations

from importlib.metadata import entry_points
from typing import overload

from ..core.configuration import validate
from ..core.name_lookup import nearest
from ..errors import ConfigError
from ..plan import AlgorithmPlan
from .auto_schedule import AutoSchedule
from .ditto import Ditto
from .ewc import Ewc
from .fedbn import FedBN
from .feddyn import FedDyn
from .fednova import FedNova
from .fedper import FedPer
from .fedprox import FedProx
from .fedsplit import FedSplit
from .interface import Algorithm
from .replay import Replay
from .scaffold import Scaffold
from .tuning.algorithm import AutoTune

GROUP = "foedus.algorithms"

BUILT_IN: dict[str, type[Algorithm]] = {
    kind.name: kind
    for kind in (
        FedProx,  # one per line
        Scaffold,
        FedDyn,
        FedSplit,
        FedNova,
        Ewc,
        Replay,
        FedBN,
        FedPer,
        Ditto,
        AutoTune,
        AutoSchedule,
    )
}


def list_algorithms() -> tuple[str, ...]:
    """Return the names of the built-in and installed algorithms, without importing the latter."""
    return (*BUILT_IN, *sorted(entry_points(group=GROUP).names - BUILT_IN.keys()))


def find_algorithm(name: str) -> type[Algorithm]:
    """Return an algorithm's class. Built-in algorithms take precedence over those of other packages.

    Raises:
        ConfigError: The algorithm is not installed, or its entry point is broken.
    """
    return BUILT_IN.get(name) or _load_entry_point(name)


@overload
def algorithm_for(plan: AlgorithmPlan) -> Algorithm: ...
@overload
def algorithm_for(plan: None) -> None: ...
def algorithm_for(plan: AlgorithmPlan | None) -> Algorithm | None:
    """Create the algorithm that a plan's ``[algorithm]`` table describes, or return None for FedAvg.

    Raises:
        ConfigError: The algorithm is not installed, or an option is unknown or invalid.
    """
    return None if plan is None else validate(find_algorithm(plan.name), plan.options, f"algorithm {plan.name!r}")


def count_trainings(plan: AlgorithmPlan | None) -> int:
    """Return how often a site trains in each round, which multiplies the steps that DP-SGD accounts for."""
    return find_algorithm(plan.name).trainings if plan and plan.name != "fedavg" else 1


def _load_entry_point(name: str) -> type[Algorithm]:
    plugins = entry_points(group=GROUP)
    if name not in plugins.names:
        raise ConfigError(
            f"algorithm {name!r} is not installed",
            hint=f"{nearest(name, ['fedavg', *list_algorithms()])} "
            "(the server and every site need the package of a third-party algorithm)",
        )
    try:
        kind = plugins[name].load()
    except Exception as error:
        raise ConfigError(f"algorithm {name!r} cannot be loaded: {type(error).__name__}: {error}") from error
    if not (isinstance(kind, type) and issubclass(kind, Algorithm)):
        raise ConfigError(f"the entry point of algorithm {name!r} is not a subclass of Algorithm")
    if (own := getattr(kind, "name", None)) != name:
        raise ConfigError(f"the entry point {name!r} refers to an algorithm whose name is {own!r}, expected the same")
    return kind
