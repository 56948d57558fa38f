"""Keep simulations local: Flower reports usage to its makers by default."""

from __future__ import annotations

import os

from flwr.supercore import telemetry


def disable_telemetry() -> None:
    """Turn off usage reporting in this process and its children, unless the environment turns it on."""
    # Flower has read the variable already, at import.
    telemetry.FLWR_TELEMETRY_ENABLED = os.environ.setdefault("FLWR_TELEMETRY_ENABLED", "0")
