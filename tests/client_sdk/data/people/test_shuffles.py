"""At a site that keeps the splits of release 0.4.0, a task's own shuffle is secret, and thinned under DP."""

import cProfile
import random
from dataclasses import replace

import numpy as np
import pytest
import torch
from foedus import TorchTask, TrainingJob
from foedus.client_sdk.data import compat as secret_splits
from foedus.client_sdk.data.compat import MAX_OVERFLOW, find_rate, thin_sets
from foedus.client_sdk.data.splits import use_split_secret
from foedus.errors import ConfigError
from foedus.plan import ExamplePrivacy, LocalTraining
from scipy.stats import binom
from torch.utils.data import TensorDataset, random_split

JOB = {"run": "r", "round": 1, "site": "a", "training": LocalTraining(steps=1), "seed": 7}
PRIVATE = TrainingJob(**JOB, privacy=ExamplePrivacy(unit="example", noise_multiplier=1.0))
SHUFFLES = [
    lambda: torch.randperm(1000),
    lambda: torch.from_numpy(np.random.permutation(1000)),
    lambda: torch.tensor(random.sample(range(1000), 1000)),
]


def make_task(split, **options):
    return TorchTask(
        name="t",
        model=lambda: torch.nn.Linear(1, 1),
        loss=lambda model, batch: model(batch[0].float()[:, None]).square().mean(),
        train_data=lambda: split()[0],
        test_data=lambda: split()[1],
        **options,
    )


def cut(shuffle):
    return lambda: [TensorDataset(part, part) for part in shuffle().split([800, 200])]


def list_ids(examples):
    return {float(example[0]) for example in examples}


@pytest.mark.parametrize("shuffle", SHUFFLES)
def test_the_seed_is_secret_and_the_sets_stay_disjoint(shuffle):
    task = make_task(cut(shuffle))
    public = list_ids(task.test_data())
    with use_split_secret(b"other"):
        other = list_ids(task.test_data())
    with use_split_secret(b"secret"):
        training, held_out = list_ids(task.train_data()), list_ids(make_task(cut(shuffle)).test_data())
        assert list_ids(task.draw_training_set(TrainingJob(**JOB))) == training
    assert (len(training), len(training | held_out)) == (800, 1000)
    assert len(held_out & public) < 70
    assert len(held_out & other) < 70


@pytest.mark.parametrize("person", [None, 1])
def test_private_releases_use_the_thinned_sets(person):
    task = make_task(cut(SHUFFLES[0]), person=person)
    model = task.initial(0)
    with use_split_secret(b"secret"):
        training, held_out = thin_sets(800, 200)
        assert task.train_privately(model, PRIVATE).num_examples == len(training) < 780
        evaluate = task.evaluate_people if person else task.evaluate_examples
        assert len(list(evaluate(model))) == len(held_out) < 180
        assert task.evaluate(model).num_examples == 200
    assert task.private_terms(PRIVATE).num_examples == 800


def test_thinned_sizes_are_those_of_independent_draws():
    sizes = []
    for number in range(400):
        with use_split_secret(b"%d" % number):
            sizes.append([len(part) for part in thin_sets(800, 200)])
    rates = np.array([find_rate(800, 1000), find_rate(200, 1000)])
    assert binom.sf([800, 200], 1000, rates) == pytest.approx(MAX_OVERFLOW, rel=1e-3)
    assert np.mean(sizes, axis=0) == pytest.approx(1000 * rates, abs=3)
    np.testing.assert_allclose(np.cov(np.transpose(sizes)), 1000 * (np.diag(rates) - np.outer(rates, rates)), rtol=0.25)


def test_other_draws_are_the_same_at_every_site():
    def project():
        return cut(lambda: torch.arange(1000) * torch.rand(()))()

    with use_split_secret(b"secret"):
        at_site = list_ids(make_task(project).train_data())
    assert at_site == list_ids(make_task(project).train_data())


def test_a_library_split_is_not_thinned():
    task = make_task(lambda: random_split(TensorDataset(torch.arange(1000)), [0.8, 0.2]))
    with use_split_secret(b"secret"):
        assert task.private_terms(PRIVATE).num_examples == len(task.train_data())


def test_both_functions_get_the_same_seed_if_one_splits_again():
    def split_training():
        return random_split(cut(SHUFFLES[1])()[0], [0.9, 0.1])[0]

    task = TorchTask(name="t", model=list, loss=sum, train_data=split_training, test_data=lambda: cut(SHUFFLES[1])()[1])
    with use_split_secret(b"secret"):
        assert list_ids(task.train_data()).isdisjoint(list_ids(task.test_data()))


def test_a_shuffle_is_found_if_only_training_is_augmented():
    def split():
        training, held_out = torch.randperm(1000).float()[:, None].split([800, 200])
        return training + 0.1 * torch.rand(800, 1), held_out

    public = list_ids(make_task(split).test_data())
    with use_split_secret(b"secret"):
        task = make_task(split)
        assert len(list_ids(task.test_data()) & public) < 70
        assert len(task.find_units(task.train_data())) < 780


def test_a_small_site_refuses_before_it_loses_most_records():
    task = make_task(lambda: [TensorDataset(part) for part in torch.randperm(50).split([40, 10])])
    with use_split_secret(b"secret"), pytest.raises(ConfigError, match="too few"):
        task.private_terms(PRIVATE)


@pytest.mark.parametrize("secret", [b"", b"secret"])
def test_a_held_out_set_that_is_added_later_follows_the_training_set(secret):
    split = cut(SHUFFLES[0])
    base = TorchTask(name="t", model=list, loss=sum, train_data=lambda: split()[0])
    task = replace(base, test_data=lambda: split()[1])
    with use_split_secret(secret):
        assert list_ids(task.train_data()) == list_ids(base.train_data())
        assert list_ids(task.train_data()).isdisjoint(list_ids(task.test_data()))


def test_training_needs_no_held_out_set():
    def fail():
        raise OSError("no such file")

    task = TorchTask(name="t", model=list, loss=sum, train_data=lambda: [torch.rand(1)], test_data=fail)
    with use_split_secret(b"secret"):
        assert len(task.train_data()) == 1


@pytest.mark.parametrize("secret", [b"", b"secret"])
def test_only_a_site_with_a_secret_runs_the_secret_splits(secret):
    task = make_task(cut(SHUFFLES[0]))
    with use_split_secret(secret), cProfile.Profile() as profile:
        task.train_privately(task.initial(0), PRIVATE)
        task.test_data()
    files = {getattr(call.code, "co_filename", "") for call in profile.getstats()}
    assert (secret_splits.__file__ in files) == bool(secret)
