"""What operators are told of a run's privacy: the latest account, or what the plan promises."""

from __future__ import annotations

import pytest
from foedus.plan import ExamplePrivacy, PrivacyPlan
from foedus.privacy.account import account_after, within_budget
from foedus.privacy.events import Gaussian
from foedus.server.privacy_told import privacy_told
from loopback import plan


def told(privacy: PrivacyPlan | None, *accounts: str) -> str:
    return privacy_told(plan(rounds=3, privacy=privacy, evaluation={"every": 0}).model_dump(mode="json"), accounts)


def test_the_latest_account_with_what_is_left_and_what_it_counts_on() -> None:
    first = account_after([], (Gaussian(noise_multiplier=1.0),), 1e-5)
    second = within_budget(account_after([first], (Gaussian(noise_multiplier=1.0),), 1e-5), 8.0, 14)
    assert told(None, first.written(), second.written(), "") == (
        "ε = 6.573 of 8 at δ = 1e-05 for each site; the budget lasts 14 more rounds; neighbours: add or remove one "
        "site's updates; nothing rests on sampling; this covers the models, not training metrics and example counts"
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
