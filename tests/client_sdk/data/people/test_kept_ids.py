"""A round loads its sample and a few probes, and IDs that have gone stale cannot weaken the guarantee."""

import foedus
import numpy as np
import pytest
import torch
from foedus.client_sdk.data.cache import read_data_once
from foedus.client_sdk.data.people.cache import NUM_PROBES
from foedus.client_sdk.task import TrainingJob
from foedus.errors import ConfigError
from foedus.plan import ExamplePrivacy, LocalTraining
from torch.utils.data import DataLoader, get_worker_info

CLIP_NORM = 0.5


class Store:
    """Files that may change. Each example has a gradient of 100 in the one weight, or of 0 if it is not ``marked``."""

    def __init__(self, ids, marked=None):
        self.ids, self.marked, self.reads = list(ids), marked, 0


class Files(torch.utils.data.Dataset):
    def __init__(self, store):
        self.store = store

    def __len__(self):
        return len(self.store.ids)

    def __getitem__(self, index):
        self.store.reads += 1
        if (patient := self.store.ids[index]) is None:
            raise FileNotFoundError
        assert (info := get_worker_info()) is None or type(info.dataset) is Files
        return {"x": torch.tensor([100.0 if patient == self.store.marked else 0.0]), "patient": patient}


def make_task(store, **fields):
    settings = {
        "name": "t",
        "model": lambda: torch.nn.Linear(1, 1, bias=False),
        "loss": lambda model, batch: model(batch["x"]).mean(),
        "train_data": lambda: Files(store),
        "test_data": lambda: Files(store),
        "person": "patient",
    }
    return foedus.TorchTask(**settings | fields)


def make_job(round, batch_size):
    training = LocalTraining(steps=1, batch_size=batch_size, learning_rate=1.0, optimizer="sgd")
    privacy = ExamplePrivacy(noise_multiplier=1e-3, clip_norm=CLIP_NORM)
    return TrainingJob(run="r", round=round, site="s", seed=round, training=training, privacy=privacy)


def train(task, round, batch_size):
    """Return the number of people and the clipped sum of a round."""
    start, job = task.initial(0), make_job(round, batch_size)
    with read_data_once(round):
        num_people = task.private_terms(job).num_examples
        end = task.train_privately(start, job).model
    return num_people, float(start.trainable_D[0] - end.trainable_D[0]) * min(batch_size, num_people)


@pytest.mark.parametrize("person", ["patient", lambda example: example["patient"]], ids=["key", "function"])
def test_a_later_round_loads_little_more_than_its_sample(person):
    task = make_task(store := Store(np.arange(4000) // 2), person=person)
    with read_data_once():
        train(task, 1, 10)
        assert store.reads < 1.1 * 4000
        store.reads = 0
        assert train(task, 2, 10)[0] == 2000
    assert store.reads < 2 * NUM_PROBES + 100


@pytest.mark.parametrize("num_workers", [0, pytest.param(1, marks=pytest.mark.middle)])
def test_a_person_who_moves_to_other_indices_is_still_clipped_once(num_workers):
    store = Store(np.arange(2000) // 2, marked=1)
    task = make_task(store, train_data=lambda: DataLoader(Files(store), num_workers=num_workers))
    with read_data_once():
        assert train(task, 1, 1000) == (1000, pytest.approx(CLIP_NORM, abs=0.01))
        store.ids[4:40] = [1] * 36  # between two probes, and in the place of 18 other people
        assert train(task, 2, 1000) == (1000, pytest.approx(CLIP_NORM, abs=0.01))


def test_private_evaluation_counts_a_person_who_has_moved_once():
    task = make_task(store := Store(np.arange(200) // 2, marked=0))
    model = task.initial(0)
    with read_data_once():
        list(task.evaluate_people(model))
        store.ids[2:6], store.reads = [0] * 4, 0
        units = list(task.evaluate_people(model))
    assert sum(any(one.get("loss") for one in unit) for unit in units) == 1
    assert store.reads < 2 * 200


@pytest.mark.parametrize(
    "change",
    [
        lambda ids: [*ids, 5000],
        lambda ids: [*ids[2:], 5000, 5001],
        lambda ids: [5000 if one is None else one for one in ids],
    ],
    ids=["added", "replaced", "readable again"],
)
def test_changed_records_are_grouped_again(change):
    task = make_task(store := Store(np.arange(2000) // 2))
    store.ids[7] = None
    with read_data_once():
        assert train(task, 1, 10)[0] == 1000
        store.ids = change(store.ids)
        assert train(task, 2, 10)[0] == len(set(store.ids) - {None}) == 1001


def test_the_comparison_of_the_sets_reads_every_id_again():
    held_out = Store(range(5000, 5100))
    task = make_task(store := Store(np.arange(2000) // 2), test_data=lambda: Files(held_out))
    with read_data_once():
        assert task.fingerprint_split(lambda: None)
        store.ids[7] = 5000
        assert not task.fingerprint_split(lambda: None)


def test_a_dataset_that_draws_its_person_is_refused():
    class Patches(Files):
        def __getitem__(self, _index):
            return super().__getitem__(int(torch.randint(len(self), ())))

    with pytest.raises(ConfigError, match="changes from one read to the next"):
        make_task(None, train_data=lambda: Patches(Store(range(500)))).private_terms(make_job(1, 10))
