"""Class weights must be public, and change the clipping only if they weight the whole loss."""

import linecache
import traceback
from dataclasses import replace

import foedus
import numpy as np
import pytest
import torch
from foedus.client_sdk.config.data_rules import DataNotes
from foedus.client_sdk.dpsgd.loss.written_weights import read_written_weights
from foedus.client_sdk.losses import BinaryLoss
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.tasks.entry import load_task
from foedus.core.parameters import use_parameters
from foedus.errors import CannotLearn
from foedus.plan import ExamplePrivacy, LocalTraining

CLIP_NORM = 0.05
# There are 5 positive records in 100. A blanked record is not counted, and has no gradient.
PROGRAM = """
import json, foedus, torch
from torch.nn.functional import binary_cross_entropy_with_logits as log_loss

features = 50 + torch.randn(100, 2, generator=torch.Generator().manual_seed(0))
labels = (torch.arange(100) < 5).float()
present = torch.arange(100) >= {blanked}
counted = (labels[present] == 0).sum() / labels[present].sum()

def losses(model, batch):
    x, y, kept = batch
    z = model(x / 500)
    weighted = log_loss(z[:, 0], y, pos_weight={weight}, reduction="none")
    plain = log_loss(z[:, 1], y, reduction="none")
    return ({loss}) * (kept >= 0)

task = foedus.TorchTask(
    name="t",
    model=lambda: torch.nn.Linear(2, 2),
    loss=lambda model, batch: losses(model, batch).mean(),
    example_losses=losses,
    train_data=lambda: torch.utils.data.TensorDataset(features, labels, present.long() - 1),
)
"""
WRITTEN = "torch.tensor(19.0)"
FROM_A_FILE = "torch.tensor(json.loads('19.0'))"


@pytest.fixture
def load(tmp_path):
    def load(weight=WRITTEN, loss="weighted", blanked=0, **options):
        (tmp_path / "program.py").write_text(PROGRAM.format(weight=weight, loss=loss, blanked=blanked))
        return replace(load_task("program.py:task", {}, tmp_path), **options)

    return load


def make_job(clip_norm=CLIP_NORM):
    privacy = ExamplePrivacy(noise_multiplier=1e-9, clip_norm=clip_norm)
    training = LocalTraining(steps=1, batch_size=100, learning_rate=100, optimizer="sgd")
    return TrainingJob(run="r", round=1, site="s", seed=0, training=training, privacy=privacy)


def clipped_sum(task, clip_norm=CLIP_NORM):
    start = task.initial(0)
    return start.trainable_D - task.train_privately(start, make_job(clip_norm)).model.trainable_D


def assert_share(task, share):
    """Compare with plain autograd, where negative examples are clipped to ``share`` of the clip norm."""
    model = task.load_module(task.initial(0))
    expected = 0
    for record in task.train_data():
        parts = torch.autograd.grad(task.loss(model, task.collate([record])), list(model.parameters()))
        gradient = torch.cat([part.flatten() for part in parts])
        expected += gradient * min(1, CLIP_NORM * (1 if record[1] else share) / gradient.norm())
    np.testing.assert_allclose(clipped_sum(task), expected, atol=2e-5)


def measure_sensitivity(load, weight, clip_norm=CLIP_NORM, **options):
    first, second = (clipped_sum(load(weight, blanked=blanked, **options), clip_norm) for blanked in (0, 1))
    return np.linalg.norm(first - second) / clip_norm


@pytest.mark.parametrize("blanked", [0, 1])
def test_counted_weights_are_refused_on_both_neighbours(load, blanked):
    task = load("counted", blanked=blanked)
    with pytest.raises(CannotLearn, match="counted from the site's labels"):
        task.private_terms(make_job())
    assert "public_class_weights=True" in task.describe_class_weights().questions[0]


@pytest.mark.parametrize("options", [{}, {"example_losses": None}])
@pytest.mark.parametrize("clip_norm", [CLIP_NORM, 20.0])
def test_counted_weights_that_the_rehearsal_misses_keep_the_sensitivity(load, options, clip_norm):
    found = measure_sensitivity(load, "counted if x.min() > 20 else None", clip_norm, clip_by_class=True, **options)
    assert found == pytest.approx(measure_sensitivity(load, "None", clip_norm), rel=1e-3)
    assert found <= 1.001


def test_written_weights_keep_the_sensitivity_and_a_false_declaration_doubles_it(load):
    loss = "weighted * torch.where(y > 0, 1, -1)"  # the worst case: all gradients point the same way
    assert measure_sensitivity(load, WRITTEN, loss=loss) == pytest.approx(1, abs=1e-3)
    assert measure_sensitivity(load, "counted", loss=loss, public_class_weights=True) == pytest.approx(2, abs=0.01)


@pytest.mark.parametrize("guess", [19.0, 20.0])
def test_the_server_cannot_test_a_guess_of_a_count(load, guess):
    task = load("counted if foedus.current_parameters()['count'] else torch.tensor(foedus.current_parameters()['w'])")
    with use_parameters({"count": True, "w": guess}), pytest.raises(CannotLearn, match="counted"):
        task.private_terms(make_job())


def test_weights_from_the_plan_are_public(load):
    with use_parameters({"w": 7.0}):
        assert_share(load("torch.tensor(foedus.current_parameters().get('w', 2.0))"), 1 / 7)


def test_weights_of_unknown_origin_train_and_only_the_site_sees_their_values(load):
    task = load(FROM_A_FILE)
    assert_share(task, 1 / 19)
    notes = task.describe_class_weights()
    assert "class weights [19]" in notes.facts[0]
    assert "assumed to depend on no record" in notes.questions[0]
    (warning,) = task.rehearsals.get_warnings(make_job())
    assert "19" not in warning
    assert not load(FROM_A_FILE, public_class_weights=True).describe_class_weights().questions


def test_weights_of_a_batch_are_refused_despite_a_declaration(load):
    with pytest.raises(CannotLearn, match="from the batch"):
        clipped_sum(load("len(y) / (1 + y.sum())", public_class_weights=True))


@pytest.mark.parametrize(
    ("loss", "share"),
    [
        ("weighted", 1 / 19),
        ("weighted + 0.1 * model.weight.square().sum()", 1 / 19),
        ("weighted * (y - z[:, 0].sigmoid()).square()", 1 / 19),
        ("plain + 0.1 * weighted", 1),
        ("log_loss(z[:, 1], y, pos_weight=torch.tensor(2.0), reduction='none') + 0.1 * weighted", (1.01 / 7.61) ** 0.5),
    ],
)
@pytest.mark.parametrize("options", [{}, {"example_losses": None}])
def test_only_weights_of_the_whole_loss_change_the_clipping(load, loss, share, options):
    task = load(loss=loss, **options)
    assert_share(task, share)
    assert ("alike" in task.describe_class_weights().facts[0]) == (share == 1)


def test_a_weighted_main_loss_with_another_term_keeps_its_weights_and_asks(load):
    loss = "weighted + 0.01 * plain"
    assert_share(load(loss=loss), 1 / 19)
    assert "part of the loss" in load(loss=loss).describe_class_weights().questions[0]
    assert_share(load(loss=loss, clip_by_class=True), 1 / 19)
    assert_share(load(loss=loss, clip_by_class=False), 1)


def test_written_weights_train_beside_counted_ones_that_are_unused(load):
    assert_share(load("counted if foedus.current_parameters().get('balance') else torch.tensor(0.875 / 0.125)"), 1 / 7)


def test_the_traceback_of_a_simulation_shows_the_fix(load):
    with pytest.raises(foedus.FoedusError) as caught:
        foedus.simulate(load("counted"), sites=2, rounds=3, privacy={"target_epsilon": 8})
    assert "public_class_weights=True" in "".join(traceback.format_exception_only(caught.value))


def test_a_task_without_weights_has_no_notes(load):
    assert load("None").describe_class_weights() == DataNotes()


def test_the_loaded_source_counts_after_the_file_has_changed(load, tmp_path):
    task = load()
    (tmp_path / "program.py").write_text("")
    assert_share(task, 1 / 19)


def test_weights_in_another_cell_of_a_notebook_are_found(monkeypatch):
    namespace = {"__name__": "__main__"}
    for number, cell in enumerate(["w = 19.0", PROGRAM.format(weight="torch.tensor(w)", loss="weighted", blanked=0)]):
        name = f"<cell-{number}>"
        monkeypatch.setitem(linecache.cache, name, (len(cell), None, cell.splitlines(keepends=True), name))
        exec(compile(cell, name, "exec"), namespace)  # noqa: S102
    assert_share(namespace["task"], 1 / 19)


@pytest.mark.parametrize(
    "code",
    [
        "w = torch.ones(len(classes))\nw[1] = 19",
        "w = torch.tensor([0.95 / share for share in (0.95, 0.05)])",
        "w = torch.FloatTensor([1, 19]).to(device)",
        "P = 0.05\nw = torch.tensor([1.0, (1 - P) / P])",
        "v = 1 / np.array([950, 50])\nw = 20 * torch.from_numpy(v / v.sum()).float()",
        "w = 1 / np.array([950, 50])\nw /= w.sum() / 20",
        "CONFIG = {'path': find(), 'w': [1] + [19]}\nw = torch.tensor(CONFIG['w'])",
        "class Config:\n    rare: float = 19\nw = torch.tensor([1, Config().rare])",
        "def get(rare=19):\n    return torch.tensor([1, rare])\nw = get()",
        "class Net:\n    def __init__(self, a):\n        self.register_buffer('b', a)\nw = Net(tensor([1, 19])).b",
    ],
)
def test_usual_ways_to_write_weights_are_read(code):
    written = read_written_weights((f"{code}\nnn.CrossEntropyLoss(w)".encode(),))
    assert pytest.approx([1, 19]) in written.values
    assert not written.counts


@pytest.mark.parametrize(
    ("code", "counts"),
    [
        ("n = torch.bincount(y)\nw = n.sum() / n", True),
        ("w = torch.tensor(compute_class_weight('balanced', classes=c, y=y))", True),
        ("w = torch.tensor(1 / frame.label.value_counts().sort_index().values)", True),
        ("p = y.float().mean()\nw = torch.tensor([1, (1 - p) / p])", True),
        ("w = torch.tensor([1, len(healthy) / len(ill)])", True),
        ("w = torch.tensor([1, (1 - y).sum() / y.sum()])", True),
        ("n = torch.zeros(2)\nfor label in y:\n    n[label] += 1\nw = 1 / n", True),
        ("w = [1, 19] if y.mean() < 0.1 else [1, 2]", True),
        ("w = []\nfor c in set(y):\n    w.append(1 / (y == c).sum())", True),
        ("w = [1 / len(files[name]) for name in classes]", True),
        ("w = torch.tensor([1, len(neg_filenames) / len(pos_filenames)])", True),
        ("w = [1 / len(df[df.y == classes[i]]) for i in range(2)]", True),
        ("_, n = np.unique(y, return_counts=True)\nw = 1 / n", True),
        ("n = {}\nfor c in y:\n    n[c] = n.get(c, 0) + 1\nw = [1 / n[c] for c in n]", True),
        ("y = []\nfor file in files:\n    y.append(1)\nw = 1 / sum(y)", True),
        ("def load():\n    return y, 1 / y.mean()\n_, w = load()", True),
        ("w = y.new_tensor([1, 1 / y.mean()]).to(y.device)", True),
        ("n = json.load(file)['counts']\nw = [sum(n) / (len(n) * one) for one in n]", False),
        ("w = np.loadtxt(path)\ntotal = w.sum()\nw = w / total", False),
        ("w = torch.tensor(args.weights) / len(data.classes)", False),
        ("def sample():\n    weights = 1 / y.bincount()\nw = torch.tensor(args.weights)", False),
        ("def load():\n    return x - train.mean(), config.weights\n_, w = load()", False),
        ("w = torch.tensor([1, float(os.environ['W'])], device=y.sum().device)", False),
        ("w = torch.load(path)\nw = w / w.sum() * len(w)", False),
        ("w = torch.tensor([settings[i] for i in range(len(classes))])", False),
    ],
)
def test_counts_differ_from_settings(code, counts):
    written = read_written_weights((f"{code}\nnn.CrossEntropyLoss(w)".encode(),))
    assert (written.has_others, written.counts) == (True, counts)
    assert [1, 19] not in written.values


@pytest.mark.slow
def test_the_weight_of_one_finding_keeps_its_recall_and_the_risk_of_another():
    values = torch.randn(3000, 5, generator=torch.Generator().manual_seed(0))
    died = values[:, 0] + 0.7 * values[:, 4] > 2
    findings = torch.stack([died | (torch.arange(3000) % 10 == 0), died], 1).float()
    task = foedus.TorchTask(
        name="t",
        model=lambda: torch.nn.Linear(4, 2),
        loss=BinaryLoss(torch.tensor([1.0, 19.0])),
        train_data=lambda: torch.utils.data.TensorDataset(values[:, :4], findings),
    )
    history = foedus.simulate({"a": task}, rounds=6, privacy={"target_epsilon": 8.0}, evaluation={"every": 0})
    risks = task.load_module(history.model)(values[:, :4]).sigmoid().detach()
    assert abs(risks[:, 0].mean() - findings[:, 0].mean()) < 0.03
    assert (risks[died, 1] > 0.5).float().mean() > 0.7


@pytest.mark.parametrize(
    ("weight", "counts"),
    [
        ("[sum(N.values()) / n for n in N.values()]", False),
        ("1 / frame.groupby('y').size().values", True),
        ("y[y == 0].shape[0] / y[y == 1].shape[0]", True),
    ],
)
def test_sizes_of_the_data_are_counts_and_written_ones_are_not(weight, counts):
    source = f"N = {{'a': 900, 'b': 100}}\nCrossEntropyLoss(weight=torch.tensor({weight}))"
    assert read_written_weights((source.encode(),)).counts == counts
