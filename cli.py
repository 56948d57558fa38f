"""The ``foedus`` command: nouns, then verbs; each noun is imported only when it is used.

Where a command leaves the details of a bug, for whoever reports it.
"""

from __future__ import annotations

import importlib
import io
import platform
import sys
import tempfile
import traceback
from pathlib import Path

import click

from . import __version__
from .core.extras import diagnose_import
from .core.output import echo, escape
from .errors import EXIT_BUG, FoedusError


def write_bug_report(error: BaseException) -> Path:
    """Write the trace and the versions to a file of its own; its path."""
    trace = "".join(traceback.format_exception(error))
    text = f"foedus {__version__}, Python {platform.python_version()}, {platform.platform()}\n\n{trace}"
    with tempfile.NamedTemporaryFile("w", prefix="foedus-bug-", suffix=".txt", delete=False) as file:
        file.write(text)
    return Path(file.name)


COMMANDS = {
    "server": ("foedus.server.commands.server:server", "Run the aggregation server and admit sites."),
    "site": ("foedus.client_sdk.commands.site:site", "Join a federation and take part in its runs."),
    "ledger": (
        "foedus.client_sdk.commands.ledger:ledger",
        "See what a site's data were used for, and what that has cost.",
    ),
    "roster": ("foedus.server.commands.roster:roster", "Say which sites may take part in secure sums (operators)."),
    "task": ("foedus.client_sdk.commands.task:task", "Try a task: its initial model, its code's digest."),
    "run": ("foedus.server.commands.run:run", "Submit and follow training runs (operators)."),
    "analytics": ("foedus.server.commands.analytics:analytics", "Ask about the records of all sites (operators)."),
    "simulate": ("foedus.simulations.scenarios.cli:simulate", "Simulate federations, and compare published figures."),
    "audit": ("foedus.simulations.audits.cli:audit", "Attack the protections; check who merged what."),
    "demo": ("foedus.examples.cli:demo", "Watch a whole federation at work on this machine."),
}


class LazyGroup(click.Group):
    """A group whose commands are imported when they are called, and listed without importing them."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        module, _, name = COMMANDS[cmd_name][0].partition(":")
        command: click.Command = getattr(importlib.import_module(module), name)
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(noun, text) for noun, (_, text) in COMMANDS.items()])


@click.group(cls=LazyGroup, epilog="Run 'foedus COMMAND --help' for more.")
@click.version_option(__version__, prog_name="foedus")
def root() -> None:
    """Train one model together with sites that must not share their data.

    \b
    foedus demo heart                     four hospitals, one model, on this machine
    foedus server init HOME ...           start a federation
    foedus site join INVITATION ...       enter one
    foedus run submit PLAN.toml ...       train
    """


def main() -> None:
    """Run the command line; every deliberate error becomes one sentence and its exit status."""
    try:
        root.main(standalone_mode=False)
    except click.ClickException as error:
        error.show(usage := io.StringIO())
        echo(usage.getvalue().rstrip("\n"), err=True)
        sys.exit(error.exit_code)
    except (click.Abort, KeyboardInterrupt):
        echo("stopped", err=True)
        sys.exit(130)
    except FoedusError as error:
        _fail(error)
    except BrokenPipeError:
        sys.exit(1)
    except Exception as error:  # noqa: BLE001  (the last resort of a command)
        if diagnosis := diagnose_import(error):
            _fail(diagnosis)
        echo(f"foedus: a bug: {type(error).__name__}: {escape(str(error))}", err=True)
        echo(f"the details are in {write_bug_report(error)}; please report them", err=True)
        sys.exit(EXIT_BUG)


def _fail(error: FoedusError) -> None:
    if "--json" in sys.argv:
        import json

        fault = {"code": error.code, "message": str(error), "hint": error.hint}
        echo(json.dumps({"schema": 1, "status": "error", "error": fault}))
    # Further lines are indented, so that no text inside a message can pass for other output.
    echo(f"foedus: {error}\n{error.hint}".rstrip("\n").replace("\n", "\n        "), err=True)
    sys.exit(error.exit_status)
