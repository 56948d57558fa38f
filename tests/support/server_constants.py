"""Servers with other values for the constants that ``server.toml`` cannot set.

Both helpers take the constants among the ordinary settings, as in ``{"heartbeat_seconds": 1, "limits": {"burst": 5}}``.
"""

import json
import runpy
import sys

from foedus.server.config import Limits, ServerConfig
from plain_runs import OpenFederation

SERVER_CONSTANTS = ("heartbeat_seconds",)
LIMIT_CONSTANTS = ("burst", "open_calls", "relayed_parcels")


def split_settings(settings):
    """Return the keys of ``server.toml``, the constants of ``ServerConfig`` and those of ``Limits``."""
    keys, limits = dict(settings), dict(settings.get("limits", {}))
    of_server = {name: keys.pop(name) for name in SERVER_CONSTANTS if name in keys}
    of_limits = {name: limits.pop(name) for name in LIMIT_CONSTANTS if name in limits}
    if "limits" in keys:
        keys["limits"] = limits
    return keys, of_server, of_limits


def make_config(settings):
    """Return the configuration of a server in this process. Other servers keep their constants."""
    keys, of_server, of_limits = split_settings(settings)
    limits = _subclass(Limits, of_limits).model_validate(keys.get("limits", {}))
    return _subclass(ServerConfig, of_server).model_validate({**keys, "limits": limits})


def _subclass(base, constants):
    return type(base.__name__, (base,), {"__module__": __name__, **constants}) if constants else base


class TunedFederation(OpenFederation):
    """An open federation whose server and standbys, with any launcher, get the constants in its ``settings``."""

    def _create_home(self):
        self.settings, *self.constants = split_settings(self.settings)
        super()._create_home()

    def _spawn(self, name, command):
        if command[-3:-1] == ["server", "up"]:
            command = with_constants(command, *self.constants)
        super()._spawn(name, command)


def with_constants(command, of_server, of_limits=None):
    """Wrap a command line that runs a Python script, a module or the code after ``-c``."""
    if not of_server and not of_limits:
        return command
    start = command.index(sys.executable) + 1
    return [*command[:start], __file__, json.dumps([of_server, of_limits or {}]), *command[start:]]


def main(constants, *words):
    for settings, values in zip((ServerConfig, Limits), json.loads(constants), strict=True):
        for name, value in values.items():
            setattr(settings, name, value)
    match words:
        case ["-m", module, *arguments]:
            sys.argv = [module, *arguments]
            runpy.run_module(module, run_name="__main__", alter_sys=True)
        case ["-c", code, *arguments]:
            sys.argv = ["-c", *arguments]
            exec(code, {"__name__": "__main__"})  # noqa: S102
        case [script, *_]:
            sys.argv = list(words)
            sys.path.insert(0, script.rpartition("/")[0])
            runpy.run_path(script, run_name="__main__")


if __name__ == "__main__":
    main(*sys.argv[1:])
