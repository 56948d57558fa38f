"""A task whose patients visibly repeat does no private work until it names or declines ``person``."""

import sysconfig
from dataclasses import replace
from functools import cache
from pathlib import Path

import foedus
import numpy as np
import pytest
import torch
from foedus.client_sdk.data.held_out import keyed_splits
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.tasks.repeats import require_person
from foedus.client_sdk.tasks.survey import survey_task
from foedus.errors import ConfigError
from foedus.plan import ExamplePrivacy, LocalTraining
from torch import nn
from torch.utils.data import ConcatDataset, Subset, TensorDataset

REFUSAL = "person= .* or person=False"
JOB = TrainingJob(
    run="r", round=1, site="s", seed=0, training=LocalTraining(steps=1), privacy=ExamplePrivacy(noise_multiplier=1)
)


@pytest.fixture(autouse=True)
def _forget_earlier_splits(monkeypatch):
    monkeypatch.setattr(keyed_splits, "_unwatched", [])


def draw_visits(ids):
    """Return rows with a patient's ID and two measurements."""
    return np.column_stack([ids, np.random.default_rng(0).normal(size=(len(ids), 2))])


VISITS = draw_visits(np.arange(1500) // 10)
FEW_RETURN = draw_visits([*range(500), *range(5)])


def split(rows, fractions=(0.8, 0.2)):
    return foedus.split_records(rows, fractions, key=0)


def convert(rows):
    return TensorDataset(torch.tensor(rows[:, 1:]).float())


def average(rows):
    return np.stack([rows[rows[:, 0] == patient].mean(axis=0) for patient in np.unique(rows[:, 0])])


def make_task(train_data, test_data=lambda: None, **fields):
    def loss(model, batch):
        return model(batch["x"] if isinstance(batch, dict) else batch[0]).square().mean()

    return foedus.TorchTask(
        name="t", model=lambda: nn.Linear(2, 1), loss=loss, train_data=train_data, test_data=test_data, **fields
    )


def split_task(prepare, rows=VISITS, **fields):
    return make_task(lambda: prepare(split(rows)[0]), lambda: prepare(split(rows)[1]), **fields)


def split_beforehand(prepare):
    training, held_out = map(prepare, split(VISITS))
    return make_task(lambda: training, lambda: held_out)


def split_once(prepare):
    load = cache(lambda: split(VISITS))
    task = make_task(lambda: prepare(load()[0]), lambda: prepare(load()[1]))
    task.test_data()
    return task


def list_rows(ids, column="patient_id"):
    return [{column: id, "x": torch.randn(2)} for id in ids]


def oversample(dataset):
    return ConcatDataset([dataset, Subset(dataset, range(len(dataset) // 2))])


ONE_VISIT = list_rows(range(100))
REPEATING = {
    "converted": lambda: split_task(convert),
    "filtered": lambda: split_task(lambda rows: convert(rows[rows[:, 1] > 0])),
    "few return": lambda: split_task(convert, FEW_RETURN),
    "several windows a visit": lambda: split_task(lambda rows: convert(np.concatenate([rows, rows / 2]))),
    "split on import": lambda: split_beforehand(lambda rows: convert(rows[5:])),
    "cached": lambda: split_once(lambda rows: convert(rows[5:])),
    "ID column": lambda: make_task(lambda: Subset(list_rows(np.arange(200) // 2), range(150))),
}
CORRECT = {
    "unique keys": lambda: split_task(convert, draw_visits(np.arange(300))),
    "averaged": lambda: split_task(lambda rows: convert(average(rows))),
    "averaged and filtered": lambda: split_task(lambda rows: convert(average(rows)[3:])),
    "averaged and oversampled": lambda: split_task(lambda rows: oversample(convert(average(rows)))),
    "averaged on import": lambda: split_beforehand(lambda rows: convert(average(rows))),
    "two averaged parts": lambda: make_task(
        lambda: convert(average(np.concatenate(split(VISITS, [0.6, 0.2, 0.2])[:2]))[1:])
    ),
    "external test set": lambda: make_task(
        lambda: convert(average(split(VISITS)[0])), lambda: convert(draw_visits(np.arange(505)))
    ),
    "copies of rows": lambda: make_task(lambda: ONE_VISIT + ONE_VISIT[:30]),
    "two tables with the same numbers": lambda: make_task(lambda: ConcatDataset([ONE_VISIT, list_rows(range(50))])),
    "missing IDs": lambda: make_task(lambda: list_rows([*range(50), "", "", "NA", "NA"])),
    "school subjects": lambda: make_task(lambda: list_rows(np.arange(200) % 57, "subject")),
}


@pytest.mark.parametrize("case", REPEATING)
def test_dp_sgd_is_refused_if_patients_repeat(case):
    task = REPEATING[case]()
    with pytest.raises(ConfigError, match=REFUSAL) as refused:
        task.private_terms(JOB)
    assert "different" in refused.value.hint
    assert not any(map(str.isdigit, str(refused.value))), "the server sees the message"
    require_person(replace(task, person=False))


@pytest.mark.parametrize("case", CORRECT)
def test_one_example_for_each_patient_needs_no_person(case):
    require_person(CORRECT[case]())


def test_the_split_of_another_task_does_not_count():
    split_task(convert).train_data()
    require_person(make_task(lambda: convert(VISITS[:700])))


def test_an_installed_command_does_not_connect_two_programs():
    command = str(Path(sysconfig.get_path("scripts"), "pytest"))
    exec(compile("run()", command, "exec"), {"__name__": "launcher", "run": lambda: split(VISITS)})  # noqa: S102
    assert [len(keyed_splits.list_splits_of([file])) for file in (__file__, command)] == [1, 0]


def test_a_launcher_without_a_file_does_not_connect_two_programs(tmp_path, monkeypatch):
    first, second = (str(tmp_path / name) for name in ("first.py", "second.py"))
    for file in (first, second):
        Path(file).touch()
    monkeypatch.setattr(keyed_splits, "list_calling_files", lambda: [first, "<string>"])
    split(VISITS)
    assert [len(keyed_splits.list_splits_of([file, "<string>"])) for file in (first, second)] == [1, 0]


def test_declining_keeps_every_example_and_its_first_field():
    task = replace(split_task(convert, person=False), name="copy")
    terms = task.private_terms(JOB)
    assert (terms.unit, terms.num_examples) == ("example", len(split(VISITS)[0]))


def test_held_out_repeats_refuse_only_noisy_metrics():
    task = make_task(lambda: convert(average(split(VISITS)[0])), lambda: convert(split(VISITS)[1]))
    require_person(task, held_out=False)
    with pytest.raises(ConfigError, match=REFUSAL):
        require_person(task, training=False)


def test_the_approval_page_has_the_evidence_and_both_fixes():
    survey = survey_task(split_task(convert))
    assert survey.repeats
    assert any("different keys" in one and "person=False" in one for one in survey.describe("t", ()).questions)


def test_a_simulation_judges_the_whole_task_and_only_with_dp():
    keys = {"sites": 4, "rounds": 1, "training": {"steps": 1}}
    private = keys | {"privacy": {"unit": "example", "noise_multiplier": 1.0}}
    with pytest.raises(ConfigError, match=REFUSAL):
        foedus.simulate(split_task(convert, FEW_RETURN), **private)
    assert foedus.simulate(split_task(convert), **keys).rounds
    assert "per example" in foedus.simulate(split_task(convert, person=False), **private).privacy


@pytest.mark.middle
def test_noisy_metrics_of_an_estimator_need_a_person():
    from sklearn.linear_model import SGDRegressor

    def build(**fields):
        def load(part):
            rows = split(VISITS)[part]
            return rows[:, 1:2], rows[:, 2]

        sets = {"data": lambda: load(0), "test_data": lambda: load(1)}
        return foedus.sklearn_task(name="t", estimator=SGDRegressor(), num_features=1, **sets, **fields)

    with pytest.raises(ConfigError, match=REFUSAL):
        require_person(build())
    declined = build(person=False)
    require_person(declined)
    assert declined.evaluate(declined.initial(0)).num_examples == len(split(VISITS)[1])


@pytest.mark.slow
def test_a_site_refuses_before_any_charge(tmp_path):
    only_held_out = make_task(lambda: convert(average(split(VISITS)[0])), lambda: convert(split(VISITS)[1]))
    for name, task in {"training": split_task(convert), "held-out": only_held_out}.items():
        with foedus.local_federation(dict.fromkeys("abc", task), folder=tmp_path / name) as federation:
            with pytest.raises(foedus.FoedusError, match="person=False"):
                federation.client.wait(federation.client.submit({"name": "s", "task": "t"}, task))
        assert not any("Charge" in path.read_text() for path in (tmp_path / name).rglob("ledger/ledger"))
