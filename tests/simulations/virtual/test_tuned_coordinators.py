"""``privacy.tune = "auto"`` and private evaluation in asynchronous and gossip runs, in virtual time."""

from dataclasses import dataclass, field, replace
from itertools import groupby, pairwise

import foedus
import numpy as np
import pytest
import torch
import tuning_site
from foedus.aggregators.rules.agreement import Agreement
from foedus.algorithms.extras import decode_extras, encode_extras
from foedus.algorithms.interface import Extra
from foedus.algorithms.tuning.algorithm import list_measured_rounds
from foedus.client_sdk.agent.rounds.gossip.agreement import AgreementMerge
from foedus.client_sdk.agent.rounds.gossip.private_evaluation import has_evaluation_left
from foedus.client_sdk.losses import ClassificationLoss
from foedus.errors import ConfigError, InvalidUpdate
from foedus.plan import Evaluation
from foedus.simulations.attacks import Informed
from foedus.simulations.virtual.fleet import Fleet, Machine

SIZES = {"a": 40, "b": 100, "c": 200, "d": 500}
FLEET = Fleet(named={site: Machine(step_seconds=size / 100) for site, size in SIZES.items()})
PLAN = {"privacy": {"tune": "auto", "target_epsilon": 4}, "training": {"steps": 2}, "evaluation": {"every": 0}}

pytestmark = pytest.mark.slow


@dataclass(frozen=True, kw_only=True)
class Recorded(foedus.TorchTask):
    """Records each training, and repeats a recorded round's step instead of drawing new noise."""

    rounds: dict = field(default_factory=dict)
    settings: dict = field(default_factory=dict)
    byzantine: bool = False

    def train_privately(self, received, job):
        self.settings[job.round] = job.broadcast.get("settings", np.zeros(0))
        if job.round not in self.rounds:
            result = super().train_privately(received, job)
            self.rounds[job.round] = result, result.model.trainable_D - received.trainable_D
        result, step_D = self.rounds[job.round]
        if self.byzantine:
            wild = {name: np.full(len(values), 1e12) for name, values in result.extras.items()}
            result = replace(result, extras=wild, num_examples=10**9)
        return replace(result, model=replace(received, trainable_D=received.trainable_D + step_D))


def make_tasks():
    def make(seed, size):
        train, test = (torch.utils.data.TensorDataset(*tuning_site.draw_examples(seed + k, size)) for k in (0, 10))
        return Recorded(
            name="toy",
            model=lambda: torch.nn.Linear(tuning_site.WIDTH, tuning_site.NUM_CLASSES),
            loss=ClassificationLoss(),
            example_losses=ClassificationLoss().per_example,
            metrics=foedus.PooledMetrics("multiclass", num_classes=tuning_site.NUM_CLASSES),
            examples_at_once=512,
            train_data=lambda: train,
            test_data=lambda: test,
        )

    return {site: make(seed, size) for seed, (site, size) in enumerate(SIZES.items())}


def gossip(tasks, settings, **keys):
    return foedus.simulate(tasks, coordinator="gossip", gossip={"topology": "full"} | settings, **PLAN | keys)


@pytest.mark.parametrize("settings", [{}, {"mixing": "masked"}, {"topology": "leader"}])
def test_gossip_among_all_sites_equals_the_synchronous_run_with_the_same_noise(settings):
    tasks = make_tasks()
    expected = foedus.simulate(tasks, rounds=4, **PLAN)
    chosen = dict(tasks["a"].settings)
    history = gossip(tasks, settings, rounds=4)
    np.testing.assert_allclose(history.model.trainable_D, expected.model.trainable_D, rtol=1e-3, atol=1e-4)
    for number, values in chosen.items():
        np.testing.assert_allclose(tasks["a"].settings[number], values, rtol=1e-3, atol=1e-4)
    assert 3.9 < history.privacy_loss.epsilon <= 4


def test_a_byzantine_site_chooses_neither_the_settings_nor_the_weights_of_clipped_gossip():
    tasks = make_tasks()
    tasks["b"] = replace(tasks["b"], byzantine=True)
    history = gossip(tasks, {"mixing": "clipped"}, rounds=10)
    assert tuning_site.score(history.model.arrays()) > 0.8


@pytest.mark.parametrize(
    "keys",
    [
        {"coordinator": "asynchronous", "buffer": {"size": 3}},
        {"coordinator": "gossip", "gossip": {"topology": "leader"}},
        {"coordinator": "gossip", "gossip": {"topology": "full"}},
    ],
    ids=["asynchronous", "leader", "full"],
)
def test_an_attackers_score_is_carried_over_the_rounds(keys, monkeypatch):
    judge, scores = Agreement.judge_groups, []

    def record(rule, geometry, scores_N):
        decision = judge(rule, geometry, scores_N)
        scores.append((scores_N[0], decision.scores_N[0]))  # "a" is the fastest site, so it is in every buffer
        return decision

    monkeypatch.setattr(Agreement, "judge_groups", record)
    tasks = make_tasks()
    tasks["a"] = Informed(tasks["a"])
    foedus.simulate(tasks, aggregator="robust", rounds=12, fleet=FLEET, privacy=PLAN["privacy"], **keys)
    before, after = zip(*(pair for pair, _ in groupby(scores)), strict=True)  # on the full graph, all sites repeat it
    assert before[1:] == after[:-1]
    assert max(before) > 0


def test_a_site_that_has_missed_a_merge_does_not_lead_the_next(monkeypatch):
    merge, merges = AgreementMerge.__call__, []

    def record(rule, models, seed):
        leaders = {site for site, one in models.items() if np.array_equal(one.payload.values_K, rule.own.values_D)}
        merges.append((leaders, set(models)))
        return merge(rule, models, seed)

    monkeypatch.setattr(AgreementMerge, "__call__", record)
    fleet = Fleet(Machine(step_seconds=100), named={"a": Machine(step_seconds=100, on_seconds=500, off_seconds=500)})
    gossip(make_tasks(), {"topology": "leader"}, aggregator="robust", rounds=60, fleet=fleet)
    returns = [leaders for (_, before), (leaders, now) in pairwise(merges) if "a" in now - before]
    assert len(returns) >= 4
    assert {"a"} not in returns


def test_clipped_gossip_needs_an_honest_majority_of_statistics():
    with pytest.raises(ConfigError, match="needs 5 sites"):
        gossip(make_tasks(), {"mixing": "clipped", "liars": 2})


def test_rounds_that_measure_wait_for_the_slow_sites_and_the_others_do_not():
    tasks, keys = make_tasks(), PLAN | {"rounds": 12, "fleet": FLEET}
    history = foedus.simulate(tasks, coordinator="asynchronous", buffer={"size": 1}, **keys)
    seconds = np.diff([round.seconds for round in history.rounds])
    waited = [number for number, one in enumerate(seconds, 2) if one == pytest.approx(10, abs=0.1)]
    assert waited == list_measured_rounds(12)[2:]
    first, second = history.rounds[:2]  # they only measure, so they take no time
    assert first.upload_bytes == second.upload_bytes
    assert tuning_site.score(history.model.arrays()) > 0.8
    assert history.privacy_loss.epsilon <= 4


@pytest.mark.sample
def test_a_buffer_of_the_smallest_site_takes_a_shorter_step():
    tasks = make_tasks()
    initial = tasks["a"].initial(0)
    keys = PLAN | {"model": replace(initial, trainable_D=np.zeros_like(initial.trainable_D))}
    history = foedus.simulate(tasks, coordinator="asynchronous", buffer={"size": 1}, rounds=2, fleet=FLEET, **keys)
    change_D = history.model.trainable_D
    # The noise of a site is proportional to 1 / size, and that of the weighted mean to sqrt(sites) / total size.
    expected = SIZES["a"] * len(SIZES) ** 0.5 / sum(SIZES.values())
    assert np.linalg.norm(change_D) / np.linalg.norm(tasks["a"].rounds[2][1]) == pytest.approx(expected, rel=0.2)


def test_gossip_evaluates_with_the_plans_noise():
    evaluation = {"every": 2, "metric": "accuracy", "privacy": {"target_epsilon": 4, "bounds": {"accuracy": [0, 1]}}}
    history = gossip(make_tasks(), {"topology": "ring"}, rounds=4, evaluation=evaluation)
    assert ["accuracy" in round.metrics for round in history.rounds] == [False, True, False, True]
    assert history.rounds[-1].metrics["accuracy"] == pytest.approx(tuning_site.score(history.model.arrays()), abs=0.1)
    assert history.privacy_loss.epsilon <= 4


@pytest.mark.sample
@pytest.mark.parametrize("requests", [1, 2, 5])
@pytest.mark.parametrize(("rounds", "every"), [(1, 1), (6, 1), (7, 3), (4, 9)])
def test_repeated_merges_add_no_evaluation_and_leave_one_for_the_final_model(rounds, every, requests):
    evaluation, charged = Evaluation(every=every), []
    due = [number for number in range(1, rounds + 1) if evaluation.due(number, rounds)]
    for number in sorted(due * requests):
        if has_evaluation_left(evaluation, number, rounds, len(charged)):
            charged.append(number)
    assert (len(charged), charged[-1]) == (len(due), rounds)


@pytest.mark.sample
@pytest.mark.parametrize(
    "text", ["", "é", "AAA=", encode_extras({"x": np.ones(3)}), encode_extras({"x": np.array([1, np.nan])})]
)
def test_malformed_statistics_are_refused(text):
    with pytest.raises(InvalidUpdate):
        decode_extras([Extra("x", 2, "")], text)
