"""Keep the Ray cluster of a Flower simulation from contacting cloud metadata services."""

from __future__ import annotations

from importlib.util import find_spec

from ...core.ray_start import quiet_ray_start


def guard_ray_start() -> None:
    """Make Flower simulations in this process start Ray without usage reports or cloud metadata requests.

    Call it in the module that defines the ``ClientApp``, which Flower imports before it starts Ray. The module of the
    ``ServerApp`` is imported in another thread, possibly too late. It does nothing if Ray is not installed.
    """
    if find_spec("ray") is None:
        return
    from flwr.server.superlink.fleet.vce.backend.raybackend import RayBackend

    if not hasattr(RayBackend.init_ray, "__wrapped__"):
        RayBackend.init_ray = quiet_ray_start()(RayBackend.init_ray)
