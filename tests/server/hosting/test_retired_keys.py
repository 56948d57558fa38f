"""A ``server.toml`` with keys that are now constants still opens."""

from foedus.server.config import ServerHome

TEXT = """
federation = "hearts"
address = "127.0.0.1:8443"
heartbeat_seconds = 1
reflection = true

[limits]
calls_per_second = 10
burst = 5
open_calls = 5
relayed_parcels = 5

[aggregation]
engine = "ray"
ray_address = "ray.example.org:6379"
threads = 3
"""


def test_the_keys_are_ignored_with_one_warning(tmp_path, caplog):
    home = ServerHome(tmp_path)
    home.config.write_text(TEXT)
    config, _ = home.read_config(), home.read_config()
    limits = config.limits
    assert (config.heartbeat_seconds, limits.burst, limits.open_calls, limits.relayed_parcels) == (5, 200, 100, 64)
    assert (limits.calls_per_second, config.aggregation.threads) == (10, 3)
    (warning,) = caplog.messages
    assert all(key in warning for key in ("heartbeat_seconds", "reflection", "burst", "open_calls", "ray_address"))
