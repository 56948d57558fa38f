"""The limits that each key gives, alone and in pairs, are those of release 0.3.0, whose digests are recorded here."""

import hashlib
from dataclasses import astuple, replace

import pytest
from foedus.client_sdk.policy import Policy
from foedus.client_sdk.protection.committee.checks import choose_limits
from foedus.errors import SiteVeto
from foedus.plan import AggregatorPlan
from foedus.privacy.committee.upload_limits import RoundShape
from foedus.privacy.secagg.parameters.descriptor import Mode

KEYS = {
    "protections": ["masks", "committee"],
    "tasks.t.protections": ["masks", "committee"],
    "smallest_cohort": 4,
    "secure.min_sites": 4,
    "secure.min_survivors": 6,
    "secure.min_honest": 2,
    "secure.colluding_percent": 40,
    "secure.colluding_all_but": 4,
    "secure.colluding_percent_in_groups": 10,
    "secure.regrouping": True,
    "secure.trainings_per_model": 2,
    "secure.repeat_starts": ["same-participants", "dp-sgd"],
    "secure.unequal_weights": True,
    "secure.example_weights": False,
    "secure.dp_sgd_epsilon": 1.0,
    "secure.mixed_models": True,
    "secure.min_noise_multiplier": 1.0,
    "secure.shared_noise": True,
    "secure.optimizer_state": True,
    "secure.error_feedback": True,
    "secure.share_ranges": False,
    "secure.smallest_clip_norm": 0.1,
    "secure.largest_clip_norm": 5.0,
    "committee.allow_exposure": True,
    "committee.allow_unequal_weights": True,
    "committee.dp_sgd_epsilon": 1.0,
}
SHAPES = [
    RoundShape(AggregatorPlan(name=name, f=1), size - 1, size, size)
    for name, size in (("trimmed-mean", 4), ("trimmed-mean", 7), ("krum", 7), ("geometric-median", 7))
]
RECORDED = {
    "protections": "a11cbe50",
    "tasks.t.protections": "f816e9a0",
    "smallest_cohort": "b22a89e9",
    "secure.min_sites": "005460cd",
    "secure.min_survivors": "6cac0720",
    "secure.min_honest": "815a742f",
    "secure.colluding_percent": "7b183c15",
    "secure.colluding_all_but": "7ff88bec",
    "secure.colluding_percent_in_groups": "a0e8a543",
    "secure.regrouping": "21771ff6",
    "secure.trainings_per_model": "745a8245",
    "secure.repeat_starts": "e617bc33",
    "secure.unequal_weights": "06dd20ec",
    "secure.example_weights": "e8a00065",
    "secure.dp_sgd_epsilon": "9f9557aa",
    "secure.mixed_models": "41394b37",
    "secure.min_noise_multiplier": "a321e96f",
    "secure.shared_noise": "aeb491a6",
    "secure.optimizer_state": "aeb491a6",
    "secure.error_feedback": "ace0c242",
    "secure.share_ranges": "5afbe76c",
    "secure.smallest_clip_norm": "b0bcc8fb",
    "secure.largest_clip_norm": "7c20ecdc",
    "committee.allow_exposure": "5a6399f9",
    "committee.allow_unequal_weights": "7d3ebe0e",
    "committee.dp_sgd_epsilon": "bbbfd80b",
}


def build_policy(keys, budget):
    values = {"tasks": {"t": {"code_sha256": "any"}}, "datasets": {"t": {"max_epsilon": budget}}}
    for key in keys:
        *tables, name = key.split(".")
        table = values
        for each in tables:
            table = table.setdefault(each, {})
        table[name] = KEYS[key]
    return Policy.model_validate(values)


def describe_sum(limits):
    return sorted(mode.name for mode in limits.modes), astuple(limits)[1:16]


def describe_uploads(policy, shape, epsilon):
    try:
        return astuple(choose_limits(policy.for_task("t"), "t", shape, None, lambda: epsilon))
    except SiteVeto:
        return "refused"


def describe_limits(keys):
    for budget in (None, 8.0):
        policy = build_policy(keys, budget)
        yield describe_sum(policy.for_metrics("t")), describe_sum(policy.for_queries())
        yield policy.for_task("t").relaxed, policy.for_task("t").needs_roster_key
        for epsilon in (None, 5.0, 50.0):
            dp_sgd = epsilon is not None
            yield policy.allows_error_feedback("t", dp_sgd=dp_sgd)
            yield [describe_uploads(policy, shape, epsilon) for shape in SHAPES]
            for mode, noised in ((Mode.MASKS, False), (Mode.MASKS, True), (Mode.GROUPS, False)):
                limits = policy.for_training("t", mode, noised=noised, dp_sgd=dp_sgd, epsilon=epsilon or float("inf"))
                if dp_sgd and budget and not {"secure.repeat_starts", "secure.trainings_per_model"} & {*keys}:
                    limits = replace(limits, repeats="always")  # the default has changed: see test_review.py
                yield describe_sum(limits)


def hash_limits(key):
    described = [list(describe_limits({key, other} - {""})) for other in ("", *KEYS)]
    return hashlib.sha256(repr(described).encode()).hexdigest()[:8]


@pytest.mark.slow
@pytest.mark.parametrize("key", KEYS)
def test_each_key_and_pair_of_keys_gives_the_recorded_limits(key):
    assert hash_limits(key) == RECORDED[key]
