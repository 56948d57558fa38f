"""The server's reading of refusals: from fields, and from the texts of released sites."""

from dataclasses import replace
from datetime import time

import pytest
from foedus.client_sdk.policy import Policy, WorkRequest, check
from foedus.errors import Objection
from foedus.protos.messages import Phase, Refusal, Work
from foedus.server.rounds import objections
from foedus.server.rounds.objections import count_sites_needed, describe_refusal, is_permanent

CODE = "ab" * 32
REQUEST = WorkRequest(task="toy", code_sha256=CODE, cohort_size=3, rounds_done=2, rounds=5, local_time=time(12))


def refuse(code, reason="", *fields):
    return Refusal(Work("run", 1, Phase.TRAIN), code, reason, fields)


@pytest.mark.parametrize(
    ("policy", "changes", "permanent", "size"),
    [
        ({"hours": "20:00-06:00"}, {}, False, 0),
        ({}, {"code_sha256": "cd" * 32}, False, 0),
        ({}, {"task": "other"}, True, 0),
        ({"max_rounds": 2}, {}, True, 0),
        ({"smallest_cohort": 4}, {}, True, 4),
        ({"protections": ["masks"]}, {}, True, 0),
    ],
)
def test_fields_alone_and_text_alone_mean_the_same(policy, changes, permanent, size):
    error = check(Policy(tasks={"toy": {"code_sha256": CODE}}, **policy), replace(REQUEST, **changes)).error
    for refusal in refuse(error.code, "", *error.objections), refuse(error.code, str(error)):
        assert (is_permanent(refusal), count_sites_needed(refusal)) == (permanent, size)


@pytest.mark.parametrize(
    ("code", "reason", "size"),
    [
        ("SiteVeto", "the round asks 3 sites, the site's policy demands at least 4", 4),
        ("SiteVeto", "the round has 3 sites, but the site's smallest_cohort is 12", 12),
        ("SiteVeto", "the round has 2 sites, but the site's tables need 3", 3),
        ("SiteVeto", "the result would cover 4 updates, but the site requires 5 (rounds of 5 sites avoid this)", 5),
        ("PolicyRefused", "policy: min_sites is 4, this site expects 5", 5),
        ("PolicyRefused", "policy: min_sites is 5, this site expects 6", 0),
        ("PolicyRefused", "policy: min_survivors is 5, this site expects 6", 6),
        ("PolicyRefused", "policy: min_survivors (the fewest updates in a sum) is 5, this site expects 7", 7),
        ("PolicyRefused", "policy: the noise multiplier is 1, this site expects at least 2", 0),
        ("SiteVeto", f"the site's smallest_cohort is {'9' * 5000}", 0),
    ],
    ids=range(10),
)
def test_sizes_in_the_texts_of_released_sites(code, reason, size):
    assert count_sites_needed(refuse(code, reason)) == size
    assert is_permanent(refuse(code, reason))


def test_other_texts_of_released_sites():
    assert not is_permanent(refuse("SiteVeto", "it is 12:00 at the site, which works 20:00-06:00 only"))
    assert not is_permanent(refuse("SiteVeto", "the study awaits the approval of the site's administrator"))
    assert objections.needs_only_equal_weights(refuse("PolicyRefused", "policy: unequal-weights: this site does not"))
    assert objections.refuses_used_model(refuse("PolicyRefused", "policy: model-reused: this model was used in"))
    finished = refuse("StaleRound", "the server has finished with round 2 of run r, so this site does not train it")
    assert is_permanent(finished)
    assert objections.refuses_finished_round(finished)
    assert objections.refuses_finished_round(refuse("StaleRound", "round 2 of run r was counted already"))


def test_codes_without_objections():
    for code in ("TaskFailed", "DiskFull", "Corrupt", "CorruptTransfer", "CertificateExpired", "StaleRound", "Unknown"):
        assert not is_permanent(refuse(code))
    for code in ("BudgetExhausted", "PolicyRefused", "ConfigError", "LayoutMismatch", "InvalidUpdate", "NotFound"):
        assert is_permanent(refuse(code))


def test_text_is_not_read_beside_fields():
    reason = "the parameter 'x' is 'awaits the approval of (rounds of 5 sites avoid this)'"
    refusal = refuse("SiteVeto", reason, Objection("policy/parameter", reason))
    assert is_permanent(refusal)
    assert count_sites_needed(refusal) == 0


def test_every_objection_must_end():
    small, larger = (Objection("sum/size", "", remedy="sites", sites_needed=size) for size in (4, 6))
    weights, mode = Objection("sum/weights", "", remedy="equal-weights"), Objection("policy/protection", "")
    assert count_sites_needed(refuse("PolicyRefused", "", small, weights, larger)) == 6
    assert count_sites_needed(refuse("PolicyRefused", "", small, mode)) == 0
    assert not objections.needs_only_equal_weights(refuse("PolicyRefused", "", small, weights))
    assert is_permanent(refuse("SiteVeto", "", Objection("policy/hours", "", remedy="time"), mode))


def test_description_states_each_fix_once():
    fields = [Objection("a", "", fix=fix) for fix in ("lower x", "add sites", "add sites", "")]
    assert describe_refusal(refuse("SiteVeto", "too few: lower x", *fields)) == "SiteVeto: too few: lower x; add sites"
