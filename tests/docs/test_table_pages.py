"""The first commands of the guides on tables register a site's file."""

import re
import shlex
import tomllib
from pathlib import Path

import pandas as pd
import pyreadstat
import pytest
from click.testing import CliRunner
from foedus import cli

GUIDES = Path(__file__).resolve().parents[2] / "docs" / "guides"

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("guide", ["tables.md", "input-files.md"])
def test_first_commands_register_the_file(guide, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    home = tmp_path / "foedus-site"
    home.mkdir()
    (home / "site.toml").write_text('name = "berlin"\nfederation = "hearts"\nserver = "h:1"\n')
    (home / "policy.toml").write_text("")
    patients = pd.DataFrame({"patient_id": range(60), "age": range(30, 90), "sex": ["f", "m"] * 30, "outcome": 1})
    patients.to_csv("patients.csv", index=False)
    pyreadstat.write_sav(patients, "patients.sav")

    block = re.search(r"^```sh\n(.*?)^```", (GUIDES / guide).read_text(), re.DOTALL | re.MULTILINE)[1]
    for line in block.splitlines():
        printed = CliRunner().invoke(cli.root, shlex.split(line)[1:], catch_exceptions=False)
        assert re.search(r"age .*30.*89", printed.output), printed.output
    (budget,) = tomllib.loads((home / "policy.toml").read_text())["datasets"].values()
    assert budget["max_epsilon"] == 8
