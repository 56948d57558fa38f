"""Help pages of the command line."""

import click
import pytest
from foedus import cli


@pytest.mark.parametrize("noun", cli.COMMANDS)
def test_command_summaries_are_not_cut_off_in_80_columns(noun, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    command = cli.root.get_command(click.Context(cli.root), noun)
    summaries = command.get_help(click.Context(command)).partition("Commands:")[2].splitlines()
    assert summaries or not isinstance(command, click.Group)
    assert not [line for line in summaries if line.endswith("...")]


def test_common_commands_exist_and_come_first():
    context = click.Context(cli.root)
    listed = cli.root.get_help(context).partition("Commands:")[0]
    for path in cli.COMMON_COMMANDS:
        command = cli.root
        for word in path.split():
            command = command.get_command(context, word)
        assert command is not None, path
        assert path in listed
    run = cli.root.get_command(context, "run")
    assert run.list_commands(context)[:3] == ["submit", "show", "fetch"]
    assert sorted(run.list_commands(context)) == sorted(run.commands)
