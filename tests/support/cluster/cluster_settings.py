"""Cluster settings with other values for the constants, which ``site.toml`` cannot set.

They apply in this process. Ranks rebuild their settings from JSON, so a task module sets their constants on import.
"""

from typing import ClassVar

from foedus.client_sdk.config.cluster import ClusterSettings, ObserveSettings


def make_cluster_settings(**values):
    return _make(ClusterSettings, values)


def make_observe_settings(**values):
    return _make(ObserveSettings, values)


def _make(base, values):
    constants = {name: values.pop(name) for name in base.__class_vars__ & values.keys()}
    namespace = {"__annotations__": dict.fromkeys(constants, ClassVar), "__module__": __name__, **constants}
    return type(base.__name__, (base,), namespace)(**values)
