"""The plan keys that turn off the three defences, for benchmarks that name the ones that they measure."""

from typing import Any

PLAIN_PLAN: dict[str, Any] = {"privacy": None, "protection": "none", "aggregator": {"name": "mean"}}
