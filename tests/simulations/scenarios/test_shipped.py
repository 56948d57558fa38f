"""Each bundled scenario shows its intended effect, at a reduced size that runs in seconds."""

from __future__ import annotations

import pytest
from foedus.simulations.scenarios.outcome import run_case
from foedus.simulations.scenarios.settings import list_bundled, read_scenario

pytestmark = pytest.mark.slow

DIGITS = 'parameters = { source = "digits", hidden = [32] }'


def figures(name: str, cases: tuple[str, ...], *changes: str) -> list[float]:
    """What is measured of each case, infinite where the target was not reached."""
    scenario = read_scenario(name, ["repeats = 1", *changes], cases)
    return [run_case(scenario, case, "vectorised").figures[0] or float("inf") for case in scenario.cases]


def test_server_optimizers_get_further_with_few_rounds() -> None:
    plain, adaptive = figures("fed-heart", ("FedAvg", "FedAdam"), "plan.rounds = 2", "plan.training.steps = 40")
    assert plain < adaptive


def test_personal_models_beat_the_global_one_under_label_skew() -> None:
    smaller = 'parameters = { source = "digits", sites = 4, hidden = 16 }', "plan.rounds = 3"
    fedavg, ditto = figures("algorithms-fashion", ("FedAvg", "Ditto"), *smaller)
    assert fedavg + 0.05 < ditto <= 1


def test_every_algorithm_learns_from_the_hospitals() -> None:
    assert all(
        0.65 < one < 0.9 for one in figures("algorithms-heart", (), "plan.rounds = 3", "plan.training.steps = 40")
    )


def test_sites_with_two_classes_need_more_rounds() -> None:
    fewer = ("partition.sites = 10", "plan.cohort.count = 3", "plan.rounds = 60", "plan.evaluation.target = 0.85")
    alike, skewed = figures("fedavg-mnist", (), DIGITS, *fewer)
    assert 1.5 * alike < skewed < float("inf")


def test_partial_work_helps_where_most_are_slow() -> None:
    cases = ("FedAvg, 90 % slow", "FedProx, 90 % slow")
    dropped, kept = figures("fedprox-stragglers", cases, "plan.rounds = 8", "plan.training.epochs = 5")
    assert dropped + 0.1 < kept


def test_privacy_costs_accuracy() -> None:
    # Each step takes all examples of a site, since how much noise samples need takes seconds to work out.
    smaller = ("partition.sites = 3", "plan.rounds = 3", "plan.training.batch_size = 479", "plan.training.steps = 4")
    strict, loose = figures("privacy-mnist", ("ε = 0.5", "ε = 8"), DIGITS, *smaller)
    assert strict + 0.1 < loose


def test_buckets_help_where_sites_differ() -> None:
    cases = ("Krum, mimic", "geometric median in buckets, mimic")
    fewer = ("partition.sites = 15", "attack.sites = 3", "plan.aggregator.f = 3", "plan.rounds = 15")
    alone, mixed = figures("robust-mnist", cases, DIGITS, *fewer, "plan.training.learning_rate = 0.1")
    assert alone + 0.1 < mixed


def test_sites_learn_sooner_from_more_neighbours() -> None:
    fewer = ("plan.rounds = 8", "plan.evaluation.target = 0.5", "partition.sites = 12")
    ring, full = figures("gossip-digits", ("ring, gap .05", "full, gap 1"), *fewer)
    assert full + 2 < ring


def test_ewc_and_replay_halve_forgetting() -> None:
    cases = ("FedAvg, permuted", "EWC, permuted", "replay, permuted")
    scenario = read_scenario("continual-fashion", ["repeats = 1", DIGITS, "parameters.hidden = [32]"], cases)
    plain, *others = (run_case(scenario, case) for case in cases)
    assert plain.figures[0] > 0.05
    for result in others:
        assert result.figures[0] < plain.figures[0] / 2
        assert result.histories[0].rounds[-1].metrics["task2/accuracy"] > 0.8


def test_nobody_waits_for_the_slow_in_an_asynchronous_run() -> None:
    fewer = ("partition.sites = 10", "plan.evaluation.target = 0.5")
    changes = ("parameters.hidden = [16]", *fewer)
    synchronous = figures("fedbuff-time", ("synchronous",), *changes, "plan.cohort.count = 8")
    assert synchronous > figures("fedbuff-time", ("asynchronous",), *changes, "plan.buffer.size = 3")


def test_compression_keeps_the_accuracy() -> None:
    cases = ("uncompressed", "top-k", "masks, random-k")
    whole, *compressed = figures("compression-fashion", cases, DIGITS, "plan.rounds = 20")
    assert min(compressed) > whole - 0.03


@pytest.mark.sample
def test_each_is_tried() -> None:
    assert list_bundled() == [
        "algorithms-fashion",
        "algorithms-heart",
        "compression-fashion",
        "continual-fashion",
        "fed-heart",
        "fedavg-mnist",
        "fedbuff-time",
        "fedprox-stragglers",
        "gossip-digits",
        "personal-fashion",
        "personal-heart",
        "privacy-mnist",
        "robust-mnist",
    ]
