"""A fault in every phase of a private study. Seven studies of one mode give each phase each fault once."""

import random

import pytest
from faulty_study import FAULTS, open_study

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

ROUNDS = 3
# "before" is ahead of the job's charge, and "after" is between storing its result and sending it.
PHASES = (
    "review",
    "training-1",
    "evaluation-1",
    "before-training-2",
    "after-training-2",
    "training-3",
    "before-evaluation-3",
    "evaluation-3",
    "after-evaluation-3",
)
STUDIES = [("committee", shift) for shift in range(len(FAULTS))]
STUDIES += [
    (mode, shift) for start, mode in enumerate(("masks", "asynchronous", "gossip")) for shift in (start, start + 3)
]


def draw_faults(seed, shift):
    order = random.Random(seed).sample(FAULTS, len(FAULTS))
    return {phase: order[(number + shift) % len(order)] for number, phase in enumerate(PHASES)}


@pytest.mark.parametrize(("mode", "shift"), STUDIES)
def test_no_fault_costs_a_round_or_the_final_evaluation(tmp_path, request, mode, shift):
    faults = draw_faults(request.config.getoption("seed"), shift)
    if mode == "asynchronous":  # north may miss the rounds after its first fault
        faults = {phase: faults[phase] for phase in ("review", "after-training-2", *PHASES[-3:])}
    with open_study(tmp_path) as study:
        study.sweep(mode, ROUNDS, faults)


@pytest.mark.sample
def test_a_short_study_with_three_faults(tmp_path):
    with open_study(tmp_path) as study:
        study.sweep("masks", 2, {"training-2": "data", "before-evaluation-2": "absence", "evaluation-2": "sigterm"})
