"""Logs contain no secret, share or update, at any log level.

Masking runs in real processes, with a site that drops out and a server that is killed.
"""

from __future__ import annotations

import sys
from itertools import chain
from pathlib import Path

import numpy as np
import pytest
from foedus.models.layout import infer_layout
from foedus.models.modelfile import Model
from foedus.plan import AggregatorPlan, Cohort, LocalTraining
from query_federation import RECORDS, ages_of, asked, sexes_of
from secret_encodings import forms

pytestmark = [pytest.mark.faults, pytest.mark.slow]

LAUNCHER = Path(__file__).parents[1] / "telltale.py"
# Updates whose whole numbers are long ones that nothing else is.
VALUES = {site: 1.0 + 0.012345 * place for place, site in enumerate("abcdefghix")}
SIZE = 40
MEAN = {"kind": "mean", "column": "age", "low": 0, "high": 120}
QUERIES = {"exact": asked(MEAN), "noisy": asked({"kind": "count", "column": "age"}, noise={"multiplier": 2.0})}


class Watched:
    """One federation whose processes write down what must not be logged."""

    def __init__(self, trial):
        self.trial, self.fed = trial, trial.fed
        self.told = trial.folder / "told"
        self.told.mkdir()
        self.command = [sys.executable, str(LAUNCHER), str(self.told)]
        self.fed.start_server(self.command)
        records = trial.folder / "records.py"
        records.write_text(RECORDS)
        for place, (site, value) in enumerate(VALUES.items()):
            trial.add(site, value, start=False, size=SIZE)
            parameters = {"ages": ages_of(place), "sexes": sexes_of(place), "people": []}
            self.fed.open_records(site, f"{records}:records", parameters, policy={"columns": ["age", "sex"]})
        self.fed.sign_roster()
        trial.spawn("sites", [*self.command, "sites", *(str(trial.folder / site) for site in VALUES)])
        trial.connected(*VALUES)

    def run(self):
        """A round in which the server is killed while sites train, and x is shut out."""
        plan = self.trial.plan(
            1,
            cohort=Cohort(minimum=10, quorum=9, deadline_seconds=60.0),
            protection="masks",
            aggregator=AggregatorPlan(weighting="uniform"),
            training=LocalTraining(steps=1),
        )
        before = len(self.trial.list_trained())
        self.trial.hold("train")
        arrays = {"w": np.full(SIZE, before, np.float32)}  # a model of its own for each run
        run = self.fed.submit(plan, Model.of(infer_layout(arrays), arrays))
        self.trial.until(lambda: len(self.trial.list_trained()) == before + len(VALUES), "all train")
        self.trial.hold("train", "x")
        self.fed.kill("server")
        self.fed.start_server(self.command)
        self.trial.let_go("train")
        self.trial.change_site("x", "suspend")
        self.trial.finished(run)
        assert self.trial.verdicts(run, 1)["x"] == "rejected"
        self.trial.let_go("train", "x")
        self.trial.change_site("x", "approve")
        self.trial.connected("x")

    def noted(self):
        """The secrets and the quantised updates."""
        return {bytes.fromhex(line) for path in self.told.iterdir() for line in path.read_text().splitlines()}

    def logs(self):
        return "".join(path.read_text() for path in sorted(self.trial.folder.glob("*.log")))


@pytest.fixture(scope="module")
def watched(tmp_path_factory, module_trial):
    return Watched(module_trial(tmp_path_factory.mktemp("watched"), log_level="debug"))


def leaks(text, secrets):
    """What of it a text shows."""
    return [form for form in chain(*map(forms, secrets)) if form in text]


def require_silence(watched, least):
    secrets = watched.noted()
    assert len(secrets) > least
    updates = {np.full(SIZE, value, "<f4").tobytes() for value in VALUES.values()}
    text = watched.logs()
    assert leaks(text, secrets | updates) == []
    for told in (min(secrets).hex(), repr(max(updates))):  # which would be found
        assert leaks(text + told, secrets | updates)
    return text, secrets


@pytest.mark.sample
def test_a_masked_round(watched):
    before = watched.noted()
    watched.run()
    # Two keys, two seeds and what they are sealed under, of ten sites; and of each pair of them a key at least.
    text, secrets = require_silence(watched, len(before) + 10 * 4 + 10 * 9)
    assert any(len(words) == 64 and np.ptp(np.frombuffer(words, "<i4")) <= 1 for words in secrets - before)  # an update
    assert "round_committed" in text
    assert "update_delivered" in text


@pytest.mark.parametrize("query", QUERIES.values(), ids=QUERIES)
def test_a_question(watched, query):
    before = watched.noted()
    watched.fed.ask(query)
    text, _ = require_silence(watched, len(before) + 10 * 4 + 10 * 9)
    assert "query_counted" in text
    assert "query_answered" in text
