"""Cluster settings with another restart budget, which ``site.toml`` cannot set. It applies in this process only."""

from typing import ClassVar

from foedus.client_sdk.config.cluster import ClusterSettings


def make_cluster_settings(max_restarts=ClusterSettings.max_restarts, **values):
    namespace = {"__annotations__": {"max_restarts": ClassVar}, "__module__": __name__, "max_restarts": max_restarts}
    return type("ClusterSettings", (ClusterSettings,), namespace)(**values)
