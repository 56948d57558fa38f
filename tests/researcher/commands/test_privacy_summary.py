"""The privacy summary shown to a run's operator: the latest privacy account, or the plan's guarantee."""

from __future__ import annotations

import pytest
from foedus.plan import ExamplePrivacy, PrivacyPlan
from foedus.planning.notices.secagg import describe_protection
from foedus.privacy.accounting.run_account import attach_budget, compose_round
from foedus.privacy.events import Gaussian
from foedus.privacy.guarantee import Guarantee
from foedus.protos.messages import PrivacyReport
from foedus.server.api.privacy import describe_privacy, read_guarantees
from loopback import plan
from made_results import make


def told(privacy: PrivacyPlan | None, *accounts: str) -> str:
    return describe_privacy(plan(rounds=3, privacy=privacy, evaluation={"every": 0}).model_dump(mode="json"), accounts)


def test_summary_shows_latest_account_budget_and_assumptions() -> None:
    first = compose_round([], (Gaussian(noise_multiplier=1.0),), 1e-5)
    second = attach_budget(compose_round([first], (Gaussian(noise_multiplier=1.0),), 1e-5), 8.0, 14)
    assert told(None, first.to_json(), second.to_json(), "") == (
        "ε = 6.573 of 8 at δ = 1e-05 for each site; the budget lasts 14 more rounds; neighbours: zero out one "
        "site's updates; no amplification by sampling; this covers the models, not training metrics and example counts"
    )


@pytest.mark.parametrize(
    ("privacy", "promise"),
    [
        (None, ""),
        (ExamplePrivacy(target_epsilon=8.0), "ε = 8 at δ = 1e-05 for all 3 rounds together"),
        (ExamplePrivacy(noise_multiplier=1.1), "noise_multiplier 1.1 at clip_norm 1 in every round"),
    ],
)
def test_what_sites_promise_their_examples(privacy: ExamplePrivacy | None, promise: str) -> None:
    assert promise in told(privacy)
    assert bool(told(privacy)) == bool(promise)


def test_sites_without_a_report_are_unknown_if_anything_left_them():
    verdicts = {"charged": "late"} | {name: name for name in ("accepted", "late", "rejected", "refused")}
    work = [(site, "train", verdict, 1) for site, verdict in verdicts.items()]
    found = read_guarantees({"charged": make(PrivacyReport, round=1, training_epsilon=3, delta=1e-5)}, work)
    assert found.pop("charged").training_epsilon == 3
    assert found == dict.fromkeys(["accepted", "late", "rejected"])


@pytest.mark.parametrize("splits", [[True], [True, False], [False]])
def test_statement_says_when_it_assumes_disjoint_sets(splits):
    sites = {str(one): Guarantee(training_epsilon=1, held_out_epsilon=1, delta=1e-5, disjoint=one) for one in splits}
    assert ("assum" in describe_privacy(plan().model_dump(mode="json"), [], sites)) == any(splits)


@pytest.mark.parametrize("privacy", [None, ExamplePrivacy(target_epsilon=2)])
def test_masks_do_not_hide_the_training_set_size_under_dp_sgd(privacy):
    notices = describe_protection(plan(protection="masks", privacy=privacy))
    assert any("training set size" in notice.text for notice in notices) == bool(privacy)


def test_central_dp_says_why_the_ledgers_differ():
    settings = plan().model_dump(mode="json") | {"privacy": {"unit": "site"}}
    account = compose_round([], (Gaussian(noise_multiplier=1.0),), 1e-5)
    assert "does not hold against the server" in describe_privacy(settings, [account.to_json()])
