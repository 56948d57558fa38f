"""Passes and the physical batch fit into memory, and a pass that still runs out of it is split."""

from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest
import raising_task
import torch
from breaking_task import JOB
from foedus import TorchTask
from foedus.algorithms.private_training import automatic
from foedus.client_sdk.dpsgd.batching import physical_batch
from foedus.client_sdk.dpsgd.gradients.factored import LinearGradient
from foedus.client_sdk.dpsgd.passes import planning
from foedus.client_sdk.dpsgd.passes.meter import MemoryMeter
from foedus.client_sdk.training.loading import CPU
from foedus.errors import CannotLearn, TaskFailed
from foedus.plan import ExamplePrivacy, LocalTraining
from observed_passes import observe_passes, tap
from raising_task import NUM_SOUND, WIDTH, Records, sum_by_hand, sum_by_step
from torch import nn

CLIP = 0.5
MB = 1_000_000


class Device:
    """Records the tokens of each pass, which take 1 MB each, and raises if there are more than ``room``."""

    def __init__(self, room=1000):
        self.room = room
        self.tokens = []

    def allocate(self, rows):
        self.tokens.append(rows.shape[:2].numel())
        if self.tokens[-1] > self.room or (rows > 90).any():
            raise torch.OutOfMemoryError
        torch.empty(self.tokens[-1] * MB // 16, dtype=torch.complex128)  # few values, which count as little work

    def make_task(self, records=None, **fields):
        def losses(model, batch):
            return raising_task.example_losses(model, batch) + tap(self.allocate, batch[0])

        return replace(raising_task.task(), example_losses=losses, train_data=lambda: records or Records(), **fields)


@pytest.fixture
def set_free(monkeypatch):
    monkeypatch.setattr(physical_batch.BatchSearch, "_find_swap_bytes", lambda _self: 0)

    def set_bytes(num_bytes):
        for module in (physical_batch, planning):
            monkeypatch.setattr(module, "free_bytes", lambda _device: num_bytes)

    return set_bytes


def assert_sums_match(task, count=NUM_SOUND, people=None):
    found = sum_by_step(task, CLIP, count)
    for name, value in sum_by_hand(task, CLIP, people).items():
        np.testing.assert_allclose(found[name], value, atol=2e-6)


def find_size(task, job=JOB):
    task.private_terms(job)
    return task.rehearsals.limit_batch_size(job, None)


def list_sizes(passes):
    """Return the numbers of slots in the passes that have succeeded."""
    return {one.num_slots for one in passes if one.error is None}


@pytest.mark.parametrize(
    ("room", "at_once", "sizes"), [(1000, None, (8, 16)), (1000, 5, (4, 5)), (7, 8, (2,)), (2, None, (1,))]
)
def test_passes_suit_the_device_and_the_sites_limit(room, at_once, sizes):
    task = Device(room).make_task(examples_at_once=at_once)
    task.private_terms(JOB)
    with observe_passes() as passes:
        assert_sums_match(task)
    (size,) = list_sizes(passes)
    assert size in sizes


def test_a_large_record_changes_the_physical_batch_but_no_pass_of_the_others(set_free):
    set_free(100 * MB)
    found = []
    for length in (2, 20):
        records = Records()
        records.rows[1] = (torch.ones(length, WIDTH), 0, "")
        task = Device().make_task(records)
        size = find_size(task)
        with observe_passes() as passes:
            assert_sums_match(task)
        found.append((size, list_sizes(one for one in passes if one.members != [1])))
    assert found[0][0] > found[1][0]
    assert found[0][1] == found[1][1] != {1}


@pytest.mark.parametrize("method", ["train_privately", "sum_clipped_gradients"])
def test_the_passes_of_a_measurement_suit_the_device(monkeypatch, method):
    monkeypatch.setattr(automatic, "find_noise_multiplier", lambda *_: 1.0)
    job = replace(JOB, privacy=ExamplePrivacy(tune="auto", target_epsilon=8), training=LocalTraining(steps=1))
    task = Device(12).make_task()
    task.private_terms(job)
    with observe_passes() as passes:
        getattr(task, method)(task.initial(0), job)
    assert list_sizes(passes) == {4}  # eight slots would take 16 tokens
    assert set(passes.members) == set(range(NUM_SOUND))


def test_no_pass_exceeds_the_hosts_memory_although_the_first_record_is_short(set_free):
    set_free(60 * MB)
    records = Records()
    records.rows[1:] = [(x.repeat(5, 1), *rest) for x, *rest in records.rows[1:]]
    device = Device()
    assert_sums_match(device.make_task(records))
    assert 10 <= max(device.tokens) <= 60


def test_no_trial_of_two_examples_exceeds_the_hosts_memory(set_free):
    set_free(60 * MB)
    records = Records()
    records.rows = [(x.repeat(20, 1), *rest) for x, *rest in records.rows]
    device = Device()
    assert_sums_match(device.make_task(records))
    assert max(device.tokens) == 40


def test_the_encoder_cache_keeps_its_room(set_free):
    def build():
        model = raising_task.Network()
        model.blocks.requires_grad_(False)
        return model

    set_free(35 * MB)
    sizes = [find_size(Device().make_task(model=build, encoder_cache_bytes=size)) for size in (0, 12 * MB)]
    assert sizes == [5, 3]  # one example, and those that fill a quarter of the other 33 or 21 MB


def test_a_large_gradient_limits_the_optimizer_but_not_the_batch(set_free):
    def build():
        model = raising_task.Network()
        model.head = nn.Sequential(nn.Linear(WIDTH, 500), nn.Linear(500, 500), nn.Linear(500, 3))  # 1 MB
        return model

    set_free(3.8 * MB)
    task = replace(raising_task.task(()), model=build)
    with pytest.raises(CannotLearn, match="does not fit"):
        task.private_terms(replace(JOB, training=LocalTraining(steps=1, optimizer="adam")))
    assert find_size(task) >= NUM_SOUND


def test_examples_that_do_not_fit_alone_are_refused_before_the_charge():
    with pytest.raises(CannotLearn, match="does not fit"):
        Device(0).make_task(Records(ragged=True)).private_terms(JOB)


def test_the_size_suits_the_largest_record_that_fits(set_free):
    set_free(60 * MB)
    records = Records()
    records.rows[1] = (torch.ones(10, WIDTH), 0, "")
    expected = find_size(Device(100).make_task(records))
    records.rows[2] = (torch.ones(200, WIDTH), 0, "")
    assert find_size(Device(100).make_task(records)) == expected < find_size(Device(100).make_task())


def test_a_sharded_model_is_refused_for_a_record_that_would_fail_its_round(monkeypatch):
    monkeypatch.setattr(physical_batch.BatchSearch, "_list_larger", Mock(return_value=[1]))
    monkeypatch.setattr(physical_batch.BatchSearch, "_imitate", Mock(side_effect=CannotLearn("does not fit")))
    monkeypatch.setattr(physical_batch.BatchSearch, "_fit", Mock())
    with pytest.raises(CannotLearn):
        physical_batch.BatchSearch(Mock(is_sharded=True), None, None, JOB, None, 0).run(None)


def test_a_device_that_fills_up_after_the_rehearsal_gives_the_same_sum():
    device = Device()
    task = device.make_task()
    task.private_terms(JOB)
    device.room = 8
    device.tokens.clear()
    assert_sums_match(task)
    assert max(device.tokens) > device.room


@pytest.mark.parametrize("index", [0, 5])
def test_a_record_that_runs_out_of_memory_counts_as_zero(index):
    records = Records()
    records.rows[index] = (torch.full((2, WIDTH), 99.0), 0, "memory")
    assert_sums_match(Device().make_task(records))


def test_a_repeated_pass_counts_no_gradient_of_a_person_twice(monkeypatch):
    materialise = LinearGradient.materialise
    failures = []

    def run_out_after_the_head(gradient):
        values = materialise(gradient)
        if len(values) > 2 and values.shape[1:] == (WIDTH, WIDTH):
            failures.append(None)
            raise torch.OutOfMemoryError
        return values

    records = Records()
    records.patient = [index // 3 for index in range(NUM_SOUND)]
    task = Device().make_task(records, person="patient", examples_at_once=NUM_SOUND)
    task.private_terms(JOB)
    monkeypatch.setattr(LinearGradient, "materialise", run_out_after_the_head)
    assert_sums_match(task, 4, records.patient)
    assert failures


def test_the_meter_counts_live_storages_once():
    weights = torch.ones(1000)
    with MemoryMeter(CPU) as meter:
        doubled = weights.view(10, 100) * 2
        (doubled.t().add_(1) + 1).relu_()
    assert (meter.live_bytes, meter.peak_bytes) == (4000, 8000)


def train_with_room(copies, optimizer=None):
    """Take three steps on a device that holds so many copies of the weights. Return whether each record's pass fit."""
    meter = MemoryMeter(CPU)
    fits = []

    def loss(model, batch):
        has_room = meter.live_bytes < (copies + 0.5) * model.weight.nbytes
        if batch[0, 0] >= 90:
            fits.append(has_room)
        if not has_room:
            raise torch.OutOfMemoryError
        return model(batch).square().mean()

    records = [torch.full((200,), 90.0 + index) for index in range(4)]
    task = TorchTask(
        name="t", model=lambda: nn.Linear(200, 200), loss=loss, train_data=lambda: records, optimizer=optimizer
    )
    received = task.initial(0)
    with meter:
        task.train_privately(received, replace(JOB, training=LocalTraining(steps=3, batch_size=4)))
    return fits[-12:]


def test_later_steps_need_no_more_memory_than_the_first(caplog):
    caplog.set_level("CRITICAL", "foedus")  # a captured traceback would keep the model alive
    assert train_with_room(3) == [True] * 12


def build_adam(parameters, _training):
    return torch.optim.Adam(parameters.values())


def test_a_round_fails_if_the_tasks_optimizer_leaves_no_room_for_an_example(caplog):
    caplog.set_level("CRITICAL", "foedus")  # a captured traceback would keep the model alive
    with pytest.raises(TaskFailed, match="does not fit"):
        train_with_room(5, build_adam)
    assert train_with_room(6, build_adam) == [True] * 12
