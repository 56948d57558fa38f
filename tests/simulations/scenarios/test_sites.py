"""Building the sites of a scenario case: data partitions, names and Byzantine sites."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from foedus.client_sdk.task import LocalResult, TrainingJob, as_private, job_seed
from foedus.client_sdk.training.algorithm.runner import train_model
from foedus.errors import ConfigError
from foedus.models.modelfile import Model
from foedus.plan import AggregatorPlan, Cohort, ExamplePrivacy, LocalTraining
from foedus.simulations.attacks import Malicious
from foedus.simulations.scenarios.settings import Case
from foedus.simulations.scenarios.sites import add_stragglers, build_sites
from foedus.simulations.task_wrapper import TaskWrapper
from opt_outs import PLAIN


def case(**changes: Any) -> Case:
    given = {
        "task": "foedus.simulations.datasets.classifier:classifier",
        "parameters": {"source": "digits", "hidden": [4]},
        "partition": {"sites": 10},
        "plan": PLAIN | {"name": "case", "task": "images", "rounds": 1, "seed": 7, "training": {"steps": 1}},
    }
    return Case.model_validate(given | changes)


def labels(task: Any) -> list[int]:
    examples = task.train_data()
    return [int(examples[index][1]) for index in range(len(examples))]


def test_examples_are_shared_as_the_partition_says() -> None:
    sites = build_sites(case(partition={"kind": "shards", "sites": 10}))
    assert list(sites.tasks)[::9] == ["site-01", "site-10"]
    assert sites.holdings is not None
    for task, counts_C in zip(sites.tasks.values(), sites.holdings.counts_SC, strict=True):
        assert np.bincount(labels(task), minlength=10).tolist() == counts_C.tolist()


def test_who_holds_what_is_also_known_of_hospitals() -> None:
    holdings = build_sites(case(task="foedus.examples.heart.flamby:hospitals", parameters={}, partition=None)).holdings
    assert holdings is not None
    assert (holdings.sites[3], holdings.classes) == ("va-long-beach", ("0", "1"))
    assert holdings.sizes_S.tolist() == [199, 172, 30, 85]


def test_flipped_labels_are_those_of_the_last_sites() -> None:
    honest = list(build_sites(case()).tasks.values())
    attacked = list(build_sites(case(attack={"name": "label-flip", "sites": 2})).tasks.values())
    assert labels(attacked[7]) == labels(honest[7])
    assert labels(attacked[8]) == [9 - label for label in labels(honest[8])]


def test_features_shift_more_from_site_to_site() -> None:
    plain, noisy = (
        [task.train_data() for task in build_sites(case(partition=partition)).tasks.values()]
        for partition in ({"sites": 10}, {"kind": "noise", "sites": 10, "sigma": 1.0})
    )
    shifts = [
        np.mean([(true[0] - seen[0]).square().mean() for true, seen in zip(one, other, strict=True)])
        for one, other in zip(plain, noisy, strict=True)
    ]
    assert shifts == pytest.approx(np.arange(1, 11) / 10, rel=0.15)


@pytest.mark.parametrize("privacy", [None, ExamplePrivacy(noise_multiplier=1.0, clip_norm=1.0)])
def test_attackers_know_what_honest_sites_send_and_train_nothing_twice(privacy: ExamplePrivacy | None) -> None:
    made = case(attack={"name": "ipm", "sites": 2, "parameters": {"epsilon": 3.0}})
    tasks = build_sites(made).tasks
    received = tasks["site-01"].initial(0)

    def sent(site: str) -> Any:
        seed = job_seed(7, 1, site)
        job = TrainingJob(run="r", round=1, site=site, training=made.plan.training, seed=seed, privacy=privacy)
        return train_model(tasks[site], received, job).model.trainable_D - received.trainable_D

    liar = sent("site-10")  # before any honest site
    assert isinstance(tasks["site-10"], Malicious)
    honest = np.mean([sent(site) for site in tasks if site < "site-09"], axis=0)
    np.testing.assert_allclose(liar, -3 * honest, atol=1e-6)


def test_what_an_attacker_guesses_of_a_site_with_a_model_of_its_own_does_not_become_that_model() -> None:
    (honest, liar), plain = (
        list(build_sites(case(partition={"sites": 2}, attack=attack)).tasks.values())
        for attack in ({"name": "ipm", "sites": 1}, None)
    )
    job = TrainingJob(run="r", round=1, site="site-1", training=case().plan.training, seed=job_seed(7, 1, "site-1"))
    train_model(liar, honest.initial(1), replace(job, site="site-2"))
    sent, expected = (train_model(task, honest.initial(0), job).model.trainable_D for task in (honest, plain[0]))
    assert np.array_equal(sent, expected)


@pytest.mark.slow
def test_a_slow_site_adds_the_noise_of_all_epochs() -> None:
    made, jobs = case(), list[TrainingJob]()
    task = next(iter(build_sites(made).tasks.values()))

    def train(received: Model, job: TrainingJob) -> LocalResult:
        jobs.append(job)
        return LocalResult(model=received, num_examples=1, num_steps=1)

    slow = add_stragglers({"site": TaskWrapper(task, train)}, made.plan, share=1.0, dropped=False)["site"]
    privacy, training = ExamplePrivacy(target_epsilon=3.0), LocalTraining(epochs=50)
    planned = TrainingJob(run="r", round=1, site="site", training=training, seed=1, privacy=privacy)
    train_model(slow, task.initial(0), planned)
    (done,) = jobs
    assert (done.training.epochs or 0) < 50
    noises = [as_private(task).private_terms(job).noise_multiplier for job in (planned, done)]
    assert noises[0] == noises[1]


def test_slow_sites_are_of_the_cohort_that_trains() -> None:
    made = case()
    tasks = build_sites(made).tasks
    judge = AggregatorPlan(name="fltrust", reference="site-01")
    plan = made.plan.model_copy(update={"cohort": Cohort(count=2), "aggregator": judge})
    slow, received = (
        add_stragglers(tasks, plan, share=1.0, dropped=True)["site-01"],
        next(iter(tasks.values())).initial(0),
    )
    for number in range(1, 5):
        job = TrainingJob(run="r", round=number, site="site-01", training=plan.training, seed=1)
        assert train_model(slow, received, job).num_examples == 0


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"partition": None}, "classifier returns a single task"),
        ({"attack": {"name": "ipm", "sites": 10}}, "10 of 10 sites attack"),
        ({"parameters": {"source": "digits", "hiden": [4]}}, "unexpected keyword argument 'hiden'"),
        (
            {"task": "foedus.examples.heart.flamby:hospitals", "parameters": {}},
            "hospitals already returns one task per site",
        ),
        (
            {
                "task": "foedus.examples.heart.flamby:hospitals",
                "parameters": {},
                "partition": None,
                "attack": {"name": "label-flip", "sites": 1},
            },
            "label-flip attack needs a single task",
        ),
    ],
)
def test_what_does_not_go_together_is_refused(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        build_sites(case(**changes))
