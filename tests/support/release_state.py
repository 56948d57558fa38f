"""Compare the state that a release recorded with what the current code reads from it."""

import json
import re
import sys
import time
import tomllib
from contextlib import closing
from dataclasses import dataclass

import pytest
import release_clock
from foedus.core.protections import RETIRED_MODES
from foedus.server.config import ServerHome
from foedus.server.storage.database import open_store
from foedus.simulations import local
from release import RELEASES, V0_1, V0_2, V0_3, V0_4, V0_5, V0_6, V0_7, V0_8, V0_9, Release

UNDECLARED = ("toy", "tables")  # the recorded datasets that are now the site's
FIGURE = r"[εδ] = [\d.e-]+"
DECIMAL = r"\d+(?:\.\d+)?"
REWORDED_NOTICES = ("algorithm", "dp_sgd_tuning", "secagg_not_protected")  # not stored: they follow from the plan
RETIRED_PLAN_KEYS = {
    "secure": (
        "scale max_word_bits examples_per_weight group_size regroup wrong_holders dropouts strict packing fallback"
    ),
    "privacy": "quantile clip_learning_rate clipper",
    "parameters": "version",
    "rule_parameters": "version",
}


@dataclass(frozen=True)
class Recording:
    """A federation in one of a release's archives. See ``tests/upgrades/releases/README.md``."""

    release: Release
    archive: str
    folder: str

    @property
    def is_retired(self):
        """Whether its runs can be read, but not continued."""
        return self.release not in since(V0_7) or self.folder in RETIRED_MODES

    @property
    def states_opt_outs(self):
        """Whether its policies state the defences that they turn off. In earlier ones, silence did that."""
        return self.release in since(V0_8)

    def __str__(self):
        return f"{self.release.name}-{self.folder or self.archive}"


def since(first):
    releases = list(RELEASES.values())
    return releases[releases.index(first) :]


RECORDINGS = [
    Recording(release, archive, folder)
    for releases, archive, folders in (
        ([V0_1], "homes", [""]),
        (since(V0_2), "homes", ["committee-sqlite", "committee-postgres", "scaffold-sqlite", "scaffold-postgres"]),
        (since(V0_3), "studies", ["homomorphic", "tuned"]),
        ([V0_4], "splits", ["agreement"]),
        (since(V0_5), "automatic", ["automatic"]),
        (since(V0_6), "scaled", ["measuring", "head", "plain"]),
        (since(V0_7), "modes", ["masks", "committee"]),
        ([V0_7], "modes", ["groups", "sketch", "shares"]),
        (since(V0_9), "code", ["code"]),
    )
    for release in releases
    for folder in folders
]


def each_recording(*names, retired=None, states_opt_outs=None):
    """Parametrize a test with the recordings that have one of these archives or folders, or with all."""
    chosen = [one for one in RECORDINGS if not names or {one.archive, one.folder} & set(names)]
    chosen = [one for one in chosen if states_opt_outs in (None, one.states_opt_outs)]
    return pytest.mark.parametrize("recording", [one for one in chosen if retired in (None, one.is_retired)], ids=str)


def set_clock_after_kill(federation, monkeypatch):
    """Start the processes' clocks three minutes after the recording ended, as after an upgrade."""
    last = federation.json("ledger", "export", "--home", federation.home(0))[-1]
    monkeypatch.setenv("CLOCK_OFFSET", str(time.time() - last["unix_seconds"] - 180))
    monkeypatch.setattr(local, "FOEDUS", [sys.executable, release_clock.__file__])


def opt_out(federation):
    """Take the upgrade step for sites that are to go on without the budget, approvals or secure aggregation."""
    for index in federation.sites:
        stated = tomllib.loads((federation.home(index) / "policy.toml").read_text())
        flags = ["--max-epsilon", "none", "--loosen"]
        flags += [] if "protections" in stated else ["--profile", "open"]
        flags += [] if "approve_studies" in stated else ["--no-approve-studies"]
        federation.invoke("site", "policy", *flags, "--home", federation.home(index))


def open_database(federation, **options):
    home = ServerHome(federation.folder / "server")
    return closing(open_store(home, home.read_config(), **options))


def read_reported(federation):
    path = federation.folder / "reported.json"
    return json.loads(path.read_text()) if path.exists() else {}  # 0.1.0 has none


def assert_includes(current, released, path="$"):
    """Check that JSON output has every value that the release printed. It may have more keys."""
    if isinstance(released, dict):
        for key, value in released.items():
            if key in RETIRED_PLAN_KEYS.get(path.rpartition(".")[2], "").split() or key == "retry_seconds":
                continue
            if key == "defaulted" and path.endswith(".secure"):
                assert set(current.get(key, ())) ^ set(value) <= {"examples_per_weight"}, path
                continue
            if key == "text" and released.get("code") in REWORDED_NOTICES:
                continue
            if key == "dataset" and value in UNDECLARED and not path.endswith(".use"):  # entries keep their names
                assert current[key] == "site", path
            elif key == "privacy" and isinstance(value, str):  # a sentence for people, which must keep its figures
                figures = re.findall(FIGURE, value)
                assert re.findall(FIGURE, current[key])[: len(figures)] == figures, path
            elif key == "result" and path.endswith(".verdict"):  # likewise, but they may be rounded
                texts = [current[key], value]
                if "±" in value:  # early releases gave a standard deviation in place of the interval
                    texts = [re.sub(r"±[\d.]+|\(\S+ to \S+\)", "", text) for text in texts]
                for new, old in zip(*(re.findall(DECIMAL, text) for text in texts), strict=True):
                    digits = min(len(one.partition(".")[2]) for one in (new, old))
                    assert abs(float(new) - float(old)) <= 0.55 * 10**-digits, texts
            elif key in ("metrics", "baseline_metrics") and path.endswith(".verdict"):  # were the median site's
                assert current[key].keys() >= value.keys(), path
            elif key == "contents" and ".messages[" in path:  # sentences too, of which only the labels are stable
                labels = [line.partition(":")[0] for line in value]
                assert [line.partition(":")[0] for line in current[key]] == labels, path
            else:
                assert_includes(current[key], value, f"{path}.{key}")
    elif isinstance(released, list):
        assert len(current) == len(released), path
        for index, (new, old) in enumerate(zip(current, released, strict=True)):
            assert_includes(new, old, f"{path}[{index}]")
    else:
        assert current == (pytest.approx(released) if isinstance(released, float) else released), path


def list_uses(entries, purpose):
    uses = [entry["use"] for entry in entries if entry["entry"] == "Charge"]
    return [use for use in uses if use["purpose"] == purpose]


def finish_study(federation, rounds=3, killed_in=None):
    """Finish the interrupted run, and check that it needed no new approval and charged each round once.

    By default, the run was killed in the round before its last.
    """
    reported = read_reported(federation)
    run = reported["run"]
    federation.start_server()
    assert federation.show(run).state == "running"
    for index in federation.sites:
        federation.start(index)
    shown = federation.finish(run)

    def list_charged_rounds(site):
        return [use["round"] for use in list_uses(site["ledger export"], "training") if use["run"] == run]

    def find_study(site):
        return next(study for study in site["site studies"] if study["id"] == run)

    for index, before in zip(federation.sites, reported["sites"], strict=True):
        after = federation.describe_site(index)
        assert list_charged_rounds(before) == list(range(1, (killed_in or rounds - 1) + 1))
        assert list_charged_rounds(after) == list(range(1, rounds + 1))
        assert_includes(after["ledger export"][: len(before["ledger export"])], before["ledger export"])
        study = find_study(after)
        assert (study["is_verified"], study["deviation"]) == (True, "")
        assert_includes(study["decisions"], find_study(before)["decisions"])
    return shown
