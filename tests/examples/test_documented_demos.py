"""Every demo command in the READMEs, the manual and ``make help`` trains a useful model.

Commands that select the same demo and options share one run. Those with 100 sites run only with LONG_DEMOS=1.
"""

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import fork_server
import pytest
from foedus.examples.cli import demo
from foedus.examples.heart.data import HOSPITALS
from foedus.examples.notes.download import FILES

ROOT = Path(__file__).resolve().parents[2]
NOTES_DATA = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "foedus" / "mts-dialog"
PLACEHOLDERS = {"DEMO_JSON=FILE": "DEMO_JSON=result.json", "FOLDER": str(NOTES_DATA)}
# A command begins a line or a code span. Two spaces or "#" begin a comment.
COMMAND = re.compile(r"(?:^ *|`)((?:make demo|foedus demo \w+)(?: [^\s`#]+)*)", re.MULTILINE)


def find_commands():
    pages = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.md")]
    text = "\n".join(page.read_text(encoding="utf-8") for page in pages)
    table = text.partition("| Add to `make demo` |")[2].partition("\n\n")[0]
    variables = re.findall(r"^\| `(.+?)`", table, re.MULTILINE)
    usage = (ROOT / "Makefile").read_text().partition("@echo 'make demo")[2].partition("@echo 'make ")[0]
    variables += re.findall(r"[A-Z_]+=[\w.-]+", usage)
    commands = {*COMMAND.findall(text), *(f"make demo {each}" for each in variables)}
    return sorted(commands, key=lambda command: (not command.startswith("make"), command))


COMMANDS = find_commands()


class Run(NamedTuple):
    folder: Path
    stdout: str
    stderr: str
    result: dict


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    """A folder with the real Makefile and the installed command."""
    programs = tmp_path / ".venv" / "bin"
    programs.mkdir(parents=True)
    (programs / "foedus").symlink_to(Path(sys.executable).with_name("foedus"))
    (tmp_path / "Makefile").symlink_to(ROOT / "Makefile")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(programs), prepend=os.pathsep)
    monkeypatch.setenv("DEMO_JSON", "result.json")
    monkeypatch.setenv("HF_HUB_DISABLE_TELEMETRY", "1")
    for name in ("MAKEFLAGS", "MAKELEVEL", "ATTACK", "AGGREGATOR", "PRIVACY", "COORDINATOR", "CLUSTER"):
        monkeypatch.delenv(name, raising=False)
    return tmp_path


@pytest.fixture(scope="module")
def runs():
    return {}


def share_imports(checkout):
    """Replace the command with one that forks its server and sites, which otherwise each import PyTorch."""
    program = checkout / ".venv" / "bin" / "foedus"
    program.unlink()
    program.with_name("fork_server.py").symlink_to(fork_server.__file__)
    program.write_text(f"#!{sys.executable}\nimport fork_server\nfork_server.run_foedus()\n")
    program.chmod(0o755)


def split_command(command):
    words = [PLACEHOLDERS.get(word, word) for word in shlex.split(command)]
    if words[0] == "make":
        words.append("--old-file=.venv/.installed-demo")  # do not install
    return words


def parse_command(words):
    """Return the name and the options of the demo that a command starts."""
    variables = {}
    if words[0] == "make":
        variables = dict(word.split("=") for word in words if word[0].isupper())
        words = shlex.split(subprocess.check_output([*words, "--dry-run"], text=True))
    name, *arguments = words[words.index("demo") + 1 :]
    with mock.patch.dict(os.environ, variables):
        options = demo.commands[name].make_context(name, arguments).params
    for key, default in {"heart": {"aggregator": "mean"}, "notes": {"data": NOTES_DATA}}.get(name, {}).items():
        options[key] = options[key] or default
    return name, options


def check_budgets(spent):
    assert len(spent) == 4
    assert all(7.9 < epsilon <= 8 for epsilon in spent.values())


def check_hospitals(run, options):
    result = run.result
    assert (result["protection"], result["aggregator"]) == ("committee", "trimmed-mean")
    assert result["updates"] == dict.fromkeys([*HOSPITALS, "attacker"], result["rounds"])
    assert result["auc"] > 0.7 > 0.5 > result["undefended_auc"]  # wide margins: the DP noise is not seeded
    check_budgets(result["privacy"]["spent"])

    *lines, last = (run.stderr + run.stdout).splitlines()
    assert len(run.stderr.splitlines()) <= 6
    assert max(map(len, lines)) <= 80
    assert last == f"Report: {run.folder.resolve() / 'foedus-demo.html'}"
    report = (run.folder / "foedus-demo.html").read_text()
    assert "Privacy statement" in report
    for name, key in [("This federation", "accuracy"), ("Undefended mean", "undefended_accuracy")]:
        assert any(line.startswith(name) and f" {result[key]:.2f} " in line for line in lines)
        assert any(f">{name}<" in line and f">{result[key]:.2f}<" in line for line in report.splitlines())


def check_heart(run, options):
    result, rule = run.result, options["aggregator"]
    assert (result["coordinator"], result["attack"]) == (options["coordinator"], options["attack"])
    assert f"{result['accuracy']:.3f}" in run.stdout
    if options["attack"] and rule == "mean":
        assert result["accuracy"] < 0.55
    else:
        assert result["accuracy"] > result["centralised_accuracy"] - 0.06
        assert result["auc"] > 0.8

    if options["coordinator"] == "gossip":
        assert result["protection"] == "none"
    elif rule == "mean":
        assert (result["protection"], result["left_out"]) == ("masks", {})
        assert all(result["updates"][hospital] for hospital in HOSPITALS)
    else:
        assert result["protection"] == "committee"
    if rule == "robust":
        assert f'"robust" selected {result["aggregator"]}' in run.stderr
        assert result["left_out"] == {}
    if options["coordinator"] == "asynchronous":
        assert "40 models from buffers of 3 updates" in run.stdout
    if options["privacy"]:
        check_budgets(result["privacy"]["spent"])
        assert 0 < abs(result["evaluation"]["accuracy"] - result["accuracy"]) < 0.04
        statement = run.stdout.partition("\nrun: ")[2].partition(" (this run")[0]
        assert statement.count("ε = 7.99") == 2  # for the training and the test patients
        assert re.findall(r"ledger of [\w ]+: (.*)", run.stdout) == [statement] * len(HOSPITALS)


def check_shakespeare(run, options):
    before, after = run.result["bits_per_character_before"], run.result["bits_per_character"]
    assert len(after) == 4
    assert all(after[role] < before[role] - 1 for role in after)


def check_notes(run, options):
    assert run.result["accuracy"] > run.result["majority_accuracy"] + 0.1
    check_budgets(run.result["spent"])
    assert (run.folder / "notes-adapter" / "adapter_model.safetensors").exists()


def check_hundred(run, options):
    result = run.result
    assert (len(result["site_sizes"]), len(result["attackers"])) == (options["sites"], options["attackers"])
    assert result["accuracy"]["federated"] > result["accuracy"]["alone"]
    assert 7.9 < result["epsilon"] <= 8


CHECKS = {
    "hospitals": check_hospitals,
    "heart": check_heart,
    "shakespeare": check_shakespeare,
    "notes": check_notes,
    "hundred": check_hundred,
}


def test_commands_are_found_in_every_source():
    assert {
        "make demo",
        "make demo AGGREGATOR=multi-krum",  # make help
        "make demo ATTACK=ipm AGGREGATOR=robust",  # the quickstart's table
        "foedus demo heart --privacy",  # a code span
        "foedus demo hundred --sites 10",  # a code block
    } <= set(COMMANDS)


@pytest.mark.parametrize("command", COMMANDS)
def test_command_selects_a_demo(command, checkout):
    name, _ = parse_command(split_command(command))
    assert name in CHECKS


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("command", COMMANDS)
def test_command_gives_a_useful_result(command, checkout, runs):
    words = split_command(command)
    name, options = parse_command(words)
    if options.get("sites") == 100 and not os.environ.get("LONG_DEMOS"):
        pytest.skip("set LONG_DEMOS=1 to run the demos with 100 sites")
    if name == "notes" and not all((NOTES_DATA / file.name).exists() for file in FILES):
        pytest.skip("run 'foedus demo notes' once to download its data")
    key = (name, *sorted(options.items()))
    if key not in runs:
        if name != "hospitals" and sys.platform == "linux":  # the README's demo keeps the installed command
            share_imports(checkout)
        done = subprocess.run(words, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        runs[key] = Run(checkout, done.stdout, done.stderr, json.loads(options["json_file"].read_text()))
    CHECKS[name](runs[key], options)
