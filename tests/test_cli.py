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
