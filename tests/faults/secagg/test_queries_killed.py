"""A federated analytics query resumes after SIGKILL in any phase, with the same session, result and noise."""

from __future__ import annotations

import json

import numpy as np
import pytest
from foedus.extensions.analytics.answer import Answers
from foedus.server.api.operator import ask
from foedus.server.api.queries import show_query
from kill_sweep import (
    MASKING_KINDS,
    find_phases,
    find_states,
    list_phases,
    omit_plain,
    omit_session,
)
from query_federation import RECORDS, ages_of, asked, sexes_of

pytestmark = [pytest.mark.faults, pytest.mark.slow]

SITES = [f"site-{place}" for place in range(5)]
QUERY_STEPS = [
    *("creating a query", "asking query", "recording a response", "recording a response #5"),
    *("beginning the steps of query", "answering query"),
]
PHASES = list_phases(MASKING_KINDS, len(SITES))
EXACT = asked(
    {"kind": "variance", "column": "age", "low": 0, "high": 120},
    {"kind": "histogram", "column": "age", "edges": [0, 50, 100]},
)
NOISY = asked({"kind": "histogram", "column": "age", "edges": [0, 50, 100]}, noise={"multiplier": 20.0})


@pytest.fixture(scope="module")
def sweep(new_sweep):
    sweep = new_sweep()
    records = sweep.trial.folder / "records.py"
    records.write_text(RECORDS)
    for place, site in enumerate(SITES):
        sweep.trial.add(site, start=False)
        parameters = {"ages": ages_of(place), "sexes": sexes_of(place), "people": []}
        sweep.fed.open_records(site, f"{records}:records", parameters, policy={"columns": ["age"]})
    sweep.fed.sign_roster()
    sweep.trial.start_together(*SITES)
    return sweep


def ask_with_kill(sweep, query, step, *, sites_too=False):
    sweep.kill_at(step)
    id = sweep.submit_query(query)
    sweep.wait_for_kill()
    if sites_too:
        sweep.fed.kill("sites")
    sweep.start_server()
    if sites_too:
        sweep.trial.start_together(*SITES)
    sweep.trial.until(lambda: sweep.fed.client.show_query(id).finished, "the query ends", poll_seconds=0.1)
    assert sweep.trial.execute("SELECT attempt FROM queries WHERE id = ?", id) == [(1,)]
    return ask(sweep.fed.operator, lambda stub: show_query(stub, id, 0.0))


def test_cases_cover_all_states(sweep):
    sweep.fed.ask(EXACT)
    assert find_phases(sweep.read_steps()) == set(PHASES)
    assert find_states(omit_session(omit_plain(sweep.read_steps()))) == set(QUERY_STEPS)


@pytest.mark.parametrize(
    "step", [*QUERY_STEPS, "opening secure aggregation", *PHASES, "deleting secure aggregation sessions"]
)
def test_killed_server_resumes(sweep, step):
    shown = ask_with_kill(sweep, EXACT, step)
    assert shown.state == "answered", (shown.reason, shown.sites)
    ages = np.concatenate([ages_of(place) for place in range(5)])
    variance, bins = Answers.from_json(shown.answer_json).answers
    assert variance.estimates[0].value == pytest.approx(ages.var(), rel=1e-12)
    assert [one.value for one in bins.estimates] == [*np.histogram(ages, [0, 50, 100])[0], 0]
    assert {site.verdict for site in shown.sites} == {"accepted"}
    assert sweep.trial.execute("SELECT * FROM secure_messages WHERE run = ?", shown.id) == []


def test_an_answer_with_noise_is_the_same_when_it_is_worked_out_again(sweep):
    shown = ask_with_kill(sweep, NOISY, "before answering query")
    *_, first, second = map(json.loads, (sweep.trial.folder / "server.answers").read_text().splitlines())
    assert first == second == shown.answer_json


def test_sites_that_are_killed_as_well_mask_the_same_words_again(sweep):
    """Three of five masked messages are there. Other noise would be other words than were signed, and no answer."""
    shown = ask_with_kill(sweep, NOISY, "recording MASKED #3", sites_too=True)
    assert shown.state == "answered", (shown.reason, shown.sites)
    assert {site.verdict for site in shown.sites} == {"accepted"}
