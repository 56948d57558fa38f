"""Find the demo commands in the READMEs, the manual and ``make help``, and run them as typed."""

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
from foedus.examples.notes.download import FILES

ROOT = Path(__file__).resolve().parents[2]
NOTES_DATA = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "foedus" / "mts-dialog"
PLACEHOLDERS = {"DEMO_JSON=FILE": "DEMO_JSON=result.json", "FOLDER": str(NOTES_DATA)}
# A command begins a line or a code span. Two spaces or "#" begin a comment.
COMMAND = re.compile(r"(?:^ *|`)((?:make demo|foedus demo \w+)(?: [^\s`#]+)*)", re.MULTILINE)


def find_commands():
    pages = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.md")]
    text = "\n".join(page.read_text(encoding="utf-8") for page in pages)
    usage = (ROOT / "Makefile").read_text().partition("@echo 'make demo")[2].partition("@echo 'make ")[0]
    variables = re.findall(r"[A-Z_]+=[\w.-]+", usage)
    commands = {*COMMAND.findall(text), *(f"make demo {each}" for each in variables)}
    return sorted(commands, key=lambda command: (not command.startswith("make"), command))


COMMANDS = find_commands()
TEXT_COMMANDS = [command for command in COMMANDS if re.search("hundred|notes|shakespeare|CLUSTER=1", command)]
_runs = {}


class Run(NamedTuple):
    folder: Path
    stdout: str
    stderr: str
    result: dict


def enter_checkout(tmp_path, monkeypatch):
    """Enter a folder with the real Makefile and the installed command."""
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


def run_command(command, checkout):
    """Return the demo's name, its run and its options. Commands with the same demo and options share one run."""
    words = split_command(command)
    name, options = parse_command(words)
    if options.get("sites") == 100 and not os.environ.get("LONG_DEMOS"):
        pytest.skip("set LONG_DEMOS=1 to run the demos with 100 sites")
    if name == "notes" and not all((NOTES_DATA / file.name).exists() for file in FILES):
        pytest.skip("run 'foedus demo notes' once to download its data")
    key = (name, *sorted(options.items()))
    if key not in _runs:
        if name != "hospitals" and sys.platform == "linux":  # the README's demo keeps the installed command
            share_imports(checkout)
        done = subprocess.run(words, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        _runs[key] = Run(checkout, done.stdout, done.stderr, json.loads(options["json_file"].read_text()))
    return name, _runs[key], options
