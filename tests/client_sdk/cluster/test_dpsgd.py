"""Distributed DP-SGD: clipped sums match a single process, each weight is noised once, and ranks stay synchronised."""

from __future__ import annotations

from collections import defaultdict
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from cluster_client import Round
from cluster_launching import launch
from cluster_models import ModelName
from cluster_private_cases import (
    CLIP_NORM,
    MUCH,
    Case,
    Clipping,
    Found,
    changing_on_one_replica,
    found,
    one_at_a_time,
    trained_on_few,
)
from foedus.client_sdk.config import SiteConfig
from foedus.client_sdk.config.cluster import ParallelLayout
from foedus.client_sdk.dpsgd.loading.sampling import BATCHED, GRAPH
from foedus.client_sdk.rounds.loading import load_tasks
from foedus.client_sdk.task import PrivateTask, Task, TrainingJob
from foedus.client_sdk.training.algorithm.runner import train_model
from foedus.core.configuration import load
from foedus.errors import ConfigError
from foedus.plan import ExamplePrivacy, LocalTraining
from foedus.privacy.mechanisms.gaussian import GRID_STEPS, deviation

pytestmark = [pytest.mark.parity, pytest.mark.slow]
L = ParallelLayout

BY_TWO = [Case(L(dp=2)), Case(L(dp=2, shard=True)), Case(L(tp=2)), Case(L(tp=2), by_sequence=True)]
BY_FOUR = [Case(L(dp=2, tp=2)), Case(L(dp=2, tp=2, shard=True), by_sequence=True)]
MORE_NOISE = [Case(L(dp=3)), Case(L(dp=3, shard=True)), *(Case(L(dp=2), compression=c) for c in ("bf16", "powersgd"))]
OTHERS = [
    Case(L(tp=2), "adapted"),
    Case(L(tp=2), "cnn-grouped"),
    Case(L(dp=2, shard=True), "cnn-grouped"),
    Case(L(tp=2), clipping="per-layer"),
    Case(L(dp=2, shard=True), "ragged"),
    Case(L(dp=2, shard=True), "cnn"),
    Case(L(dp=2), "cnn-counting"),
    Case(L(dp=2), "ragged"),
    Case(L(dp=2, shard=True), "cnn-counting"),
    Case(L(dp=2, shard=True), "adapted"),
    Case(L(dp=2, shard=True), batched=True),
    Case(L(tp=2), by_sequence=True, batched=True),
    Case(L(dp=2), per_person=True),
    Case(L(dp=2, shard=True), per_person=True),
    Case(L(dp=2, shard=True), "cnn", batched=True, per_person=True),
    Case(L(dp=2, shard=True), "ragged", per_person=True),
    Case(L(tp=2), by_sequence=True, per_person=True),
    Case(L(dp=2, tp=2, shard=True), per_person=True),
    Case(L(dp=2, tp=2), batched=True),
]
WRONG_SUMS = [
    Case(L(tp=2), mistake="replicas of a weight counted twice"),
    Case(L(tp=2), mistake="a shard ignored"),
    Case(L(tp=2), by_sequence=True, batched=True, mistake="parts not added"),
    Case(L(tp=2), by_sequence=True, mistake="parts of a graph not added"),
    Case(L(dp=2, tp=2, shard=True), mistake="norms over all ranks"),  # other replicas do not pass in lockstep
]
WRONG_NOISE = Case(L(tp=2), mistake="noise by rank")
CASES_PER_LAUNCH = 5  # they share the ranks' start-up, and also one time limit


@cache
def ranks(case: Case) -> list[Found]:
    """What each rank found out; cases of the same tier and number of ranks share launches."""
    quick = [*BY_TWO, WRONG_NOISE]
    tier = quick if case in quick else [*BY_FOUR, *MORE_NOISE, *OTHERS, *WRONG_SUMS]
    alike = [one for one in tier if same_size(one, case)]
    start = alike.index(case) // CASES_PER_LAUNCH * CASES_PER_LAUNCH
    cases = tuple(alike[start : start + CASES_PER_LAUNCH])
    return [rank[cases.index(case)] for rank in launched(cases)]


@cache
def launched(cases: tuple[Case, ...]) -> list[list[Found]]:
    return launch(found, cases[0].layout.num_ranks, list(cases))


def same_size(one: Case, other: Case) -> bool:
    return one.layout.num_ranks == other.layout.num_ranks


def far(case: Case) -> float:
    """The largest relative error of a sample's sum on any rank; absolute where nobody was drawn."""
    expected = by_one(case.model, case.clipping, case.per_person)
    return max(
        norm({name: mine[name] - value for name, value in its.items()}) / (norm(its) or 1.0)
        for rank in ranks(case)
        for mine, its in zip(rank.sums, expected[-len(rank.sums) :], strict=True)
    )


@cache
def by_one(model: ModelName, clipping: Clipping, per_person: bool) -> list[dict[str, np.ndarray]]:
    return one_at_a_time(model, clipping, per_person)


def norm(tensors: dict[str, np.ndarray]) -> float:
    return float(np.sqrt(sum(np.square(value).sum() for value in tensors.values())))


def pieces(case: Case) -> dict[tuple[str, tuple[int, ...]], list[np.ndarray]]:
    """The noise of every piece of a weight, from each rank that has it."""
    held = defaultdict(list)
    for rank in ranks(case):
        for place, noise in rank.noise.items():
            held[place].append(noise)
    return held


def are_same(case: Case) -> bool:
    return all(np.array_equal(first, other) for first, *others in pieces(case).values() for other in others)


@pytest.mark.sample(*map(str, BY_TWO))
@pytest.mark.parametrize("case", [*BY_TWO, *BY_FOUR, *MORE_NOISE, *OTHERS], ids=str)
def test_clipped_sums_are_those_of_one_process_and_the_same_bits_on_all_ranks(case: Case) -> None:
    assert far(case) < 1e-6
    first, *others = ranks(case)
    if case.model != "ragged":
        assert first.paths == {BATCHED if case.batched else GRAPH}
    for other in others:
        for mine, its in zip(first.sums, other.sums, strict=True):
            assert all(np.array_equal(mine[name], value) for name, value in its.items())


@pytest.mark.parametrize("case", WRONG_SUMS, ids=lambda case: case.mistake)
def test_the_comparison_notices_wrong_sums(case: Case) -> None:
    assert far(case) > 1e-3


@pytest.mark.sample(*map(str, BY_TWO))
@pytest.mark.parametrize("case", [*BY_TWO, *BY_FOUR, *MORE_NOISE], ids=str)
@pytest.mark.middle  # it pays for a launch that other tests share
def test_noise_is_the_same_on_replicas_and_has_its_deviation(case: Case) -> None:
    assert are_same(case)
    drawn = np.concatenate([noise.flatten() for noise, *_ in pieces(case).values()])
    assert len(drawn) > 80_000
    assert drawn.std() == pytest.approx(deviation(MUCH, CLIP_NORM, 1), rel=0.01)  # a thousandth above σC
    for noise, *_ in pieces(case).values():
        assert np.sqrt(np.square(noise).mean()) == pytest.approx(MUCH * CLIP_NORM, rel=4 / np.sqrt(noise.size))


@pytest.mark.sample(*map(str, BY_TWO))
@pytest.mark.parametrize("case", [*BY_TWO, *BY_FOUR, *MORE_NOISE], ids=str)
def test_no_rank_bucket_step_or_resume_repeats_noise(case: Case) -> None:
    drawn = np.concatenate([noise.flatten() for noise, *_ in pieces(case).values()])
    size = sum(value.size for value in ranks(case)[0].sums[0].values())
    points = drawn / deviation(MUCH, CLIP_NORM, size) * GRID_STEPS
    assert np.abs(points - points.round()).max() < 1e-4
    assert len(points) - len(np.unique(points.round())) < 15  # about one pair is equal by chance


@pytest.mark.sample
def test_the_comparison_notices_noise_by_rank() -> None:
    assert not are_same(WRONG_NOISE)


@pytest.mark.parametrize("case", [*BY_TWO[1:], *BY_FOUR], ids=str)
def test_shards_have_noise_of_their_own(case: Case) -> None:
    shards = defaultdict(list)
    for (name, _), (noise, *_) in pieces(case).items():
        shards[name, noise.shape].append(noise.flatten())
    pairs = [(one[0], one[1]) for one in shards.values() if len(one) > 1]
    first, second = (np.concatenate(side) for side in zip(*pairs, strict=True))
    assert abs(np.corrcoef(first, second)[0, 1]) < 5 / np.sqrt(len(first))


def test_ranks_stay_in_step_though_most_are_dealt_nothing_and_never_repeat_their_noise() -> None:
    for states in launch(trained_on_few, 2, [L(dp=2), L(dp=2), L(dp=2, shard=True), L(tp=2)]):
        assert all(np.isfinite(value).all() for state in states for value in state.values())
        assert not np.array_equal(states[0]["head.weight"], states[1]["head.weight"])


@pytest.mark.parametrize("batched", [False, True], ids=["graph", "batched"])
def test_sharded_replicas_stay_in_step_if_the_code_of_one_changes(batched: bool) -> None:
    for before, after in launch(changing_on_one_replica, 2, batched):
        assert norm({name: after[name] - value for name, value in before.items()}) < 1e-6 * norm(before)


def private_job(**changes: Any) -> TrainingJob:
    values = {"run": "r", "round": 1, "site": "s", "training": LocalTraining(steps=12, batch_size=8), "seed": 5}
    return TrainingJob(**(values | {"privacy": ExamplePrivacy(target_epsilon=8.0)} | changes))


def site_task(site: Round) -> Task:
    site.prepare()
    config = load(SiteConfig, site.home / "site.toml")
    return load_tasks(config.tasks, site.home, config.cluster)["faulty"].task


def test_a_site_goes_on_by_dp_sgd_after_a_rank_was_killed_and_tells_no_loss(tmp_path: Path) -> None:
    site = Round(tmp_path, {"dp": 2}, faults=((1, 1, "private step", 7),))
    task = site_task(site)
    received = task.initial(1)
    result = train_model(task, received, private_job(checkpoints=tmp_path / "checkpoints"))
    assert site.generations() == 2
    assert (result.num_steps, result.num_examples, result.metrics) == (12, 24, {})
    assert np.all(result.model.trainable_D != received.trainable_D)


@pytest.mark.sample
@pytest.mark.parametrize(
    ("layout", "cluster", "words"),
    [
        ({"pp": 2}, {}, r"pipeline parallelism \(pp = 2\)"),
    ],
)
def test_what_dp_sgd_does_not_go_with_is_refused_before_it_is_charged_for(
    tmp_path: Path, layout: Any, cluster: dict[str, str], words: str
) -> None:
    task = site_task(Round(tmp_path, layout, cluster=cluster))
    assert isinstance(task, PrivateTask)
    with pytest.raises(ConfigError, match=words):
        task.private_terms(private_job())
