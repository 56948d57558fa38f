"""An example that raises counts as zero, changes no other example, and is logged at the site."""

import logging
from collections import OrderedDict
from dataclasses import replace

import numpy as np
import pytest
import torch
from foedus.client_sdk.dpsgd.loading.sampling import BATCHED, GRAPH
from foedus.client_sdk.task import no_check
from foedus.client_sdk.trainer.evaluation import evaluate_task
from foedus.plan import Evaluation
from observed_passes import hide_from_graph, observe_passes
from raising_task import FAULTS, NUM_SOUND, Records, example_losses, sum_by_hand, sum_by_step, task

CLIP = 0.5


def assert_matches(work, count, people=None):
    found, expected = sum_by_step(work, CLIP, count), sum_by_hand(work, CLIP, people)
    for name, value in expected.items():
        np.testing.assert_allclose(found[name], value, atol=2e-6)


def make_task(path, faults=FAULTS, *, ragged=False):
    losses = hide_from_graph(example_losses) if path == BATCHED else None
    return replace(task(faults, ragged=ragged), example_losses=losses)


def list_events(caplog, event):
    return [record.fields for record in caplog.records if record.msg == event]


@pytest.mark.parametrize("faults", [*((fault,) for fault in FAULTS), FAULTS], ids="-".join)
@pytest.mark.parametrize(("path", "ragged"), [(GRAPH, False), (BATCHED, False), (BATCHED, True)])
def test_an_example_that_raises_counts_as_zero(faults, path, ragged, caplog):
    with caplog.at_level(logging.INFO), observe_passes() as passes:
        assert_matches(make_task(path, faults, ragged=ragged), NUM_SOUND + len(faults))
    skipped = [int(fields["detail"].split()[5]) for fields in list_events(caplog, "dp_sgd_example_skipped")]
    assert sorted(skipped) == [3 * number for number in range(len(faults))]
    assert passes.paths == {path}  # no sound example has left its path


@pytest.mark.parametrize("path", [GRAPH, BATCHED])
@pytest.mark.parametrize(
    "pack",
    [tuple, lambda row: dict(enumerate(row)), lambda row: OrderedDict(enumerate(row))],
    ids=["tuple", "dict", "mapping"],
)
def test_an_example_of_another_dtype_changes_no_other(path, pack):
    def losses(model, batch):  # integer labels are classes, and others are regression targets
        outputs = model(batch[0])
        return (outputs[:, 0] - batch[1]) ** 2 if batch[1].is_floating_point() else -outputs[:, 1] * batch[1]

    records = [(x, torch.tensor(label)) for x, label, _ in Records().rows] + [(torch.ones(2, 8), torch.tensor(0.5))]
    records = list(map(pack, records))
    work = replace(
        task(), example_losses=hide_from_graph(losses) if path == BATCHED else losses, train_data=lambda: records
    )
    together, alone = (sum_by_step(replace(work, examples_at_once=size), CLIP, 13) for size in (None, 1))
    for name, value in alone.items():
        np.testing.assert_allclose(together[name], value, atol=2e-6)


@pytest.mark.parametrize("path", [GRAPH, BATCHED])
def test_the_other_examples_of_a_person_still_count(path):
    records = Records(FAULTS)
    records.patient = [index // 3 for index in range(len(records))]
    work = replace(make_task(path), train_data=lambda: records, person="patient")
    assert_matches(work, len(FAULTS), records.patient)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:This DataLoader will create")
def test_an_error_in_a_loader_worker_is_logged_by_the_site(caplog):
    assert_matches(replace(task(), num_workers=1), NUM_SOUND + len(FAULTS))
    assert len(list_events(caplog, "dp_sgd_example_skipped")) == len(FAULTS)


def test_records_that_all_raise_for_their_values_are_logged_as_an_error(caplog):
    work = replace(task(), train_data=lambda: [(torch.ones(2, 8), 9)] * 20)
    assert max(np.abs(value).max() for value in sum_by_step(work, CLIP, 20).values()) < 1e-6
    assert [record.msg for record in caplog.records if record.levelname == "ERROR"] == ["dp_sgd_no_usable_example"]
    assert len(list_events(caplog, "dp_sgd_example_skipped")) == 10


def test_an_unreadable_example_does_not_change_the_split_check():
    held_out = [(torch.zeros(2, 8), 0)]
    sound, damaged = (replace(task(faults), test_data=lambda: held_out) for faults in ((), ("read",)))
    assert damaged.fingerprint_split(no_check) == sound.fingerprint_split(no_check) != ""
    assert damaged.fingerprint_sample()


def test_private_evaluation_passes_over_an_example_that_raises():
    evaluation = Evaluation.model_validate({"privacy": {"noise_multiplier": 1e-3, "bounds": {"loss": [0, 10]}}})
    records = Records(FAULTS[:5])
    records.rows += Records().rows * 9  # a noisy count of failures above 5% is reported as an error
    work = replace(task(), test_data=lambda: records)
    model = work.initial(0)
    assert sum(not metrics for metrics in work.evaluate_examples(model)) == 5
    sound = task().evaluate(model).metrics["loss"]
    assert evaluate_task(work, model, evaluation, 1, dp_sgd=True).metrics["loss"] == pytest.approx(sound, abs=0.01)
