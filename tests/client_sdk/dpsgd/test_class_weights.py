"""Class weights under DP-SGD, against per-example autograd with weights and bounds that are worked out by hand."""

import logging
from dataclasses import replace
from functools import partial

import foedus
import numpy as np
import pytest
import torch
from foedus import TorchTask
from foedus.algorithms.tuning.recipe import Body, choose_settings
from foedus.algorithms.tuning.statistics import RecordGradient, encode_record, estimate_scales
from foedus.client_sdk.config import SiteConfig
from foedus.client_sdk.dpsgd.gradients.per_sample_gradients import DenseGradient
from foedus.client_sdk.dpsgd.loss.class_weights import WEIGHTING
from foedus.client_sdk.dpsgd.paths.clipper import GhostClipper
from foedus.client_sdk.dpsgd.paths.clipping import ClipBound
from foedus.client_sdk.losses import BinaryLoss, ClassificationLoss
from foedus.client_sdk.rounds.loading import load_tasks
from foedus.client_sdk.task import TrainingJob
from foedus.core.configuration import load
from foedus.core.parameters import use_parameters
from foedus.errors import CannotLearn
from foedus.models.structure import find_structure
from foedus.plan import ExamplePrivacy, LocalTraining
from observed_passes import hide_from_graph
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy, nll_loss, one_hot
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

WEIGHTS = torch.tensor([1.0, 4.0, 20.0])
HARMONIC_MEAN = 3 / (1 + 1 / 4 + 1 / 20)
TIGHT, LOOSE = 0.05, 1000.0
AUTO = {"tune": "auto", "target_epsilon": 8.0}


def draw_records(count=12):
    features = torch.randn(count, 4, generator=torch.Generator().manual_seed(0))
    return [(row, index % 3) for index, row in enumerate(features)]


def make_task(loss=None, example_losses=None, **options):
    """Make a task from functions of the logits and the labels."""

    def adapt(function):
        return function and (lambda model, batch: function(model(batch[0]), batch[1]))

    defaults = {"model": lambda: nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 3)), "train_data": list}
    defaults["public_class_weights"] = True
    losses = {"loss": adapt(loss or example_losses), "example_losses": adapt(example_losses)}
    return TorchTask(name="t", **losses, **(defaults | options))


def make_job(count, clip_norm, **options):
    """Return a job with one full-batch step and negligible noise, whose update is the clipped sum."""
    privacy = ExamplePrivacy(noise_multiplier=1e-9, clip_norm=clip_norm, **options)
    training = LocalTraining(steps=1, batch_size=count, learning_rate=count, optimizer="sgd")
    return TrainingJob(run="r", round=1, site="s", seed=0, training=training, privacy=privacy)


def clipped_sum(task, records, clip_norm=TIGHT, **options):
    task = replace(task, train_data=lambda: records)
    count = len(records) if task.person is None else len({record[2] for record in records})
    start = task.initial(0)
    return start.trainable_D - task.train_privately(start, make_job(count, clip_norm, **options)).model.trainable_D


def reference(task, records, weigh, clip_norm=TIGHT):
    """Clip each unit's mean gradient to its mean share. ``weigh(logits, label)`` returns a loss and a share."""
    model, units, total = task.load_module(task.initial(0)), {}, 0
    trainable = [parameter for parameter in model.parameters() if parameter.requires_grad]
    for number, (features, label, *person) in enumerate(records):
        loss, share = weigh(model(features[None])[0], label)
        gradient = torch.cat([part.flatten() for part in torch.autograd.grad(loss, trainable)])
        units.setdefault(person[0] if person else number, []).append((gradient.double().numpy(), float(share)))
    for own in units.values():
        gradient, share = (np.mean(values, 0) for values in zip(*own, strict=True))
        total = total + gradient * min(1, share * clip_norm / max(np.linalg.norm(gradient), 1e-30))
    return total


def assert_close(found, expected):
    assert np.linalg.norm(found - expected) < 1e-3 * np.linalg.norm(expected)


def weigh_sum(logits, label):
    return -WEIGHTS[label] * logits.log_softmax(0)[label], WEIGHTS[label] / 20


def weigh_mean(logits, label):
    loss, share = weigh_sum(logits, label)
    return loss / HARMONIC_MEAN, share


def weigh_smoothed(logits, label):
    target = 0.7 * one_hot(torch.tensor(label), 3) + 0.1
    return -(WEIGHTS * target * logits.log_softmax(0)).sum() / HARMONIC_MEAN, WEIGHTS @ target / (0.7 * 20 + 2.5)


def weigh_binary(logits, label):
    return (-9 * logits[0].sigmoid().log(), 1) if label == 2 else (-(-logits[0]).sigmoid().log(), 1 / 9)


def weigh_labels(logits, label):
    target = one_hot(torch.tensor(label), 3)
    weights = torch.where(target == 1, WEIGHTS, 1)
    return -(weights * (logits * (2 * target - 1)).sigmoid().log()).mean(), weights.norm() / 402**0.5


def weighted(logits, labels):
    return cross_entropy(logits, labels, WEIGHTS)


def weighted_each(logits, labels):
    return cross_entropy(logits, labels, WEIGHTS, reduction="none")


def binary_each(logits, labels):
    targets = (labels == 2).float()
    return binary_cross_entropy_with_logits(logits[:, 0], targets, pos_weight=torch.tensor(9.0), reduction="none")


def labels_each(logits, labels):
    return BinaryLoss(WEIGHTS).compute(logits, one_hot(labels, 3))


CASES = {
    "positional": ({"loss": weighted}, weigh_mean),
    "module": ({"loss": nn.CrossEntropyLoss(WEIGHTS)}, weigh_mean),
    "nll": ({"loss": lambda z, y: nll_loss(z.log_softmax(1), y, weight=WEIGHTS)}, weigh_mean),
    "unbatched": ({"loss": lambda z, y: weighted(z[0], y[0])}, weigh_mean),
    "checkpointed": ({"loss": lambda z, y: checkpoint(weighted, z, y, use_reentrant=False)}, weigh_mean),
    "smoothed": ({"loss": nn.CrossEntropyLoss(WEIGHTS, label_smoothing=0.3)}, weigh_smoothed),
    "sum": ({"loss": nn.CrossEntropyLoss(WEIGHTS, reduction="sum")}, weigh_sum),
    "probabilities": ({"loss": lambda z, y: weighted(z, one_hot(y, 3).float())}, weigh_sum),
    "binary": ({"loss": lambda z, y: binary_each(z, y).mean()}, weigh_binary),
    "batched": ({"example_losses": weighted_each}, weigh_sum),
    "batched, built in": ({"example_losses": ClassificationLoss(WEIGHTS).compute}, weigh_sum),
    "batched, binary": ({"example_losses": binary_each}, weigh_binary),
    "batched, several labels": ({"example_losses": labels_each}, weigh_labels),
}


@pytest.fixture
def logged(caplog):
    caplog.set_level(logging.INFO, logger="foedus")
    return lambda event: [record.fields for record in caplog.records if record.msg == event]


@pytest.mark.parametrize("clip_norm", [TIGHT, LOOSE])
@pytest.mark.parametrize("case", CASES)
def test_each_example_is_clipped_to_its_share(case, clip_norm, logged):
    losses, weigh = CASES[case]
    task, records = make_task(**losses), draw_records()
    if case.startswith("batched"):
        task = replace(task, example_losses=hide_from_graph(task.example_losses))
    assert_close(clipped_sum(task, records, clip_norm), reference(task, records, weigh, clip_norm))
    assert (logged("dp_sgd_path_chosen")[0]["path"] == "batched") == case.startswith("batched")


@pytest.mark.slow
def test_a_compiled_loss_keeps_the_weights():
    task, records = make_task(torch.compile(weighted, backend="aot_eager")), draw_records()
    assert_close(clipped_sum(task, records), reference(task, records, weigh_mean))


def test_balancing_weights_give_the_gradient_of_pytorch_without_a_warning(logged):
    labels = [0] * 20 + [1] * 5 + [2]
    records = [(features, label) for (features, _), label in zip(draw_records(26), labels, strict=True)]
    task = make_task(weighted)
    model = task.load_module(task.initial(0))
    task.loss(model, task.collate(records)).backward()
    expected = torch.cat([parameter.grad.flatten() for parameter in model.parameters()]).numpy()
    assert_close(clipped_sum(task, records, LOOSE) / 26, expected)
    assert not logged("dp_sgd_objective_changed")


@pytest.mark.parametrize("case", ["positional", "batched"])
def test_a_person_is_clipped_to_the_mean_share_of_their_examples(case):
    losses, weigh = CASES[case]
    task = make_task(**losses, person=2, examples_at_once=5)
    records = [(*record, person) for record, person in zip(draw_records(), "abbaccccdeee", strict=True)]
    assert_close(clipped_sum(task, records), reference(task, records, weigh))


@pytest.mark.parametrize("layout", ["channels", "flattened", "masked"])
def test_pixels_are_weighted_within_and_between_images(layout, logged):
    def each(logits, labels):
        if layout == "channels":
            return weighted_each(logits, labels).mean(1)
        if layout == "flattened":
            return weighted_each(logits.mT.reshape(-1, 3), labels.flatten()).view_as(labels).mean(1)
        return (weighted_each(logits, labels.clamp(min=0)) * (labels >= 0)).mean(1)

    def weigh(logits, labels):
        pairs = [(row, label) for row, label in zip(logits.T, labels.tolist(), strict=True) if label >= 0]
        norm = sum(WEIGHTS[label] ** 2 for _, label in pairs) ** 0.5
        return sum(weigh_sum(*pair)[0] for pair in pairs) / 6, min(1, norm / (400 + len(pairs) - 1) ** 0.5)

    masks = [[0] * 6, [0, 0, 2, 0, 0, 0], [2, 2, 2, 1, 0, 0], [1, 0, 0, -100, -100, -100]]
    images = torch.randn(4, 4, 6, generator=torch.Generator().manual_seed(0))
    records = list(zip(images, torch.tensor(masks), strict=True))
    task = make_task(example_losses=each, model=lambda: nn.Conv1d(4, 3, 1))
    for own in (task, replace(task, example_losses=hide_from_graph(task.example_losses))):
        assert_close(clipped_sum(own, records), reference(task, records, weigh))
    assert logged("dp_sgd_path_chosen")[-1]["path"] == "batched"


def test_an_example_that_a_weighted_loss_masks_keeps_the_whole_clip_norm():
    """Otherwise one labelled example would change the bound of all others in its batch."""

    def each(logits, labels):
        losses = logits.square().sum(1)
        if (labels == 2).any():
            losses = losses + weighted_each(logits, labels) * (labels == 2)
        return losses

    task, (*others, labelled) = make_task(example_losses=each, clip_by_class=True), draw_records(30)
    others = [record for record in others if record[1] != 2]
    for own in (task, replace(task, example_losses=hide_from_graph(task.example_losses))):
        change = clipped_sum(own, [*others, labelled]) - clipped_sum(own, others)
        assert np.linalg.norm(change) == pytest.approx(TIGHT, rel=1e-3)


def test_shares_are_not_taken_from_reordered_examples():
    def each(logits, labels):
        if len(labels) <= 4:  # the probe's batches
            return weighted_each(logits, labels)
        order = labels.argsort()
        return weighted_each(logits[order], labels[order])[order.argsort()]

    task, records = make_task(example_losses=each), draw_records()
    for own in (task, replace(task, example_losses=hide_from_graph(task.example_losses))):
        assert_close(clipped_sum(own, records), reference(task, records, weigh_sum))


@pytest.mark.parametrize("clipping", ["flat", "per-layer"])
@pytest.mark.parametrize("weights", [[1e30, 1, 1], [-5, 1, 2], [0, 0, 0], [0, 1, 9], [np.nan, 1, 2], [np.inf, 1, 2]])
def test_no_weights_exceed_the_clip_norm(weights, clipping):
    task = make_task(nn.CrossEntropyLoss(torch.tensor(weights, dtype=torch.float32)), clip_by_class=True)
    for record in draw_records(3):
        assert np.linalg.norm(clipped_sum(task, [record], clipping=clipping)) <= TIGHT * (1 + 1e-4)


@pytest.mark.parametrize("share", [50.0, -50.0, np.nan, np.inf])
def test_no_share_exceeds_the_clip_norm(share):
    gradients = {
        "weight": DenseGradient(torch.full((1, 1, 1), 9.0)),
        WEIGHTING: DenseGradient(torch.full((1, 2), share)),
    }
    clipped = GhostClipper(nn.Linear(1, 1, bias=False)).clip(gradients, 1, ClipBound(TIGHT))
    assert 0 < clipped.sums["weight"] <= TIGHT * (1 + 1e-6)


def test_a_cached_encoder_keeps_the_weights(logged):
    def model():
        encoder = nn.Sequential(nn.Linear(4, 512), nn.Tanh(), nn.Linear(512, 512), nn.Tanh())
        return nn.Sequential(encoder.requires_grad_(False), nn.Linear(512, 3))

    task, records = make_task(weighted, model=model), draw_records()
    assert_close(clipped_sum(task, records), reference(task, records, weigh_mean))
    assert logged("dp_sgd_encoders_cached")[0]["operators"] > 0


def test_the_statistics_carry_the_mean_share_within_their_bound():
    structure = find_structure(make_task(weighted, model=lambda: nn.Linear(4, 3)).layout())
    shares = np.array([1, 0.05, 0.05, 0.05, 50, -50, np.nan])
    ones, inputs = np.ones(7), {structure.head: np.ones((7, 4))}
    record = RecordGradient(ones, {"head": ones, "bias": ones}, {}, inputs, shares)
    statistics = encode_record(structure, record, initial=True)
    assert np.linalg.norm(statistics, axis=1).max() <= 1 + 1e-9
    assert estimate_scales(structure, None, statistics[:4].mean(0), 1e-6).share == pytest.approx(0.2875, abs=1e-3)
    assert estimate_scales(structure, None, statistics[:4].mean(0), 0.1).share == 1
    assert estimate_scales(structure, None, statistics[0], 1e-6).share == 1


@pytest.mark.parametrize(("noise", "gain"), [(1e-4, 10), (1.0, 1)])
def test_a_small_share_lengthens_steps_unless_the_noise_limits_them(noise, gain):
    structure = find_structure(make_task(weighted, model=lambda: nn.Linear(4, 3)).layout())
    norms = {"error": 1.0, "loss": 1.0, "head": 2.0}
    plain, shortened = (choose_settings(structure, norms, noise, Body(0, 0), share) for share in (1, 0.1))
    assert [shortened[group].step / plain[group].step for group in ("head", "bias")] == pytest.approx([gain] * 2)


@pytest.mark.slow
@pytest.mark.parametrize("noise", ["local", "shared"])
def test_automatic_settings_find_a_rare_class(noise):
    values = torch.randn(7000, 5, generator=torch.Generator().manual_seed(0))
    features, labels = values[:, :4], (values[:, 0] + 0.7 * values[:, 4] > 2).long()
    records, weights = list(zip(features, labels, strict=True)), torch.tensor([1.0, 19.0])

    def score(model, _batches):
        correct = (model(features[3000:]).argmax(1) == labels[3000:]).float()
        return {"recall": correct[labels[3000:] == 1].mean(), "specificity": correct[labels[3000:] == 0].mean()}

    task = make_task(
        example_losses=nn.CrossEntropyLoss(weights, reduction="none"),
        model=lambda: nn.Linear(4, 2),
        test_data=lambda: records[-1:],
        metrics=score,
        evaluation_loss=ClassificationLoss(),
    )
    parts = {"a": records[:1500], "b": records[1500:2500], "c": records[2500:3000]}
    tasks = {name: replace(task, train_data=part.copy) for name, part in parts.items()}
    options = {"rounds": 30, "protection": "masks"} if noise == "shared" else {"rounds": 6}
    metrics = foedus.simulate(tasks, privacy=AUTO | {"noise": noise}, **options).rounds[-1].metrics
    assert metrics["recall"] > 0.8
    assert metrics["specificity"] > 0.72


def assert_ported(port, train):
    with pytest.raises(CannotLearn, match="not known to be public"):
        train(port())
    task = port(public_class_weights=True)
    expected = reference(task, draw_records(), weigh_mean)
    assert_close(train(task), expected)
    with use_parameters({"class_weights": WEIGHTS.tolist()}):
        assert_close(train(port()), expected)


@pytest.mark.slow
def test_lightning_keeps_the_weights():
    lightning = pytest.importorskip("lightning")

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer, self.criterion = nn.Linear(4, 3), nn.CrossEntropyLoss()
            self.criterion.register_buffer("weight", WEIGHTS, persistent=False)

        def forward(self, features):
            return self.layer(features)

        def training_step(self, batch):
            return self.criterion(self(batch[0]), batch[1])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    records = draw_records()
    port = partial(foedus.from_lightning, Module, (DataLoader(records, 4), DataLoader(records, 4)))
    assert_ported(port, lambda task: clipped_sum(task, records))


@pytest.mark.slow
def test_a_trainer_keeps_the_weights(tmp_path):
    transformers = pytest.importorskip("transformers")

    class Net(nn.Linear):
        def forward(self, features, labels=None):
            return super().forward(features)

    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            return weighted(model(inputs["features"]), inputs["labels"])

    def build():
        options = {"optim": "sgd", "max_grad_norm": 0, "lr_scheduler_type": "constant", "use_cpu": True}
        arguments = transformers.TrainingArguments(tmp_path, report_to=[], **options)
        rows = [{"features": features, "labels": label} for features, label in draw_records()]
        return Trainer(Net(4, 3), arguments, train_dataset=rows)

    def train(task):
        start = task.initial(0)
        return start.trainable_D - task.train_privately(start, make_job(12, TIGHT)).model.trainable_D

    assert_ported(partial(foedus.from_trainer, build), train)


CLUSTER_TASK = """
import torch
from foedus import TorchTask
from foedus.client_sdk.losses import ClassificationLoss
from torch import nn

def make():
    features = torch.randn(12, 4, generator=torch.Generator().manual_seed(0))
    rows = [(features[index], index % 3, "abbaccccdeee"[index]) for index in range(12)]
    return TorchTask(
        name="t",
        model=lambda: nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 3)),
        loss=ClassificationLoss(torch.tensor([1.0, 4.0, 20.0])),
        train_data=lambda: rows,
        person=2,
        public_class_weights=True,
        tensor_parallel={"0": "colwise", "2": "rowwise"},
    )
"""


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["dp = 2", "dp = 2, shard = true", "tp = 2"])
def test_a_cluster_keeps_the_weights(layout, tmp_path):
    (tmp_path / "weighted.py").write_text(CLUSTER_TASK)
    entry = f'tasks.t = {{ entry = "weighted.py:make", layout = {{ {layout} }} }}'
    (tmp_path / "site.toml").write_text(f'name = "a"\nfederation = "f"\nserver = "localhost:1"\n{entry}')
    config = load(SiteConfig, tmp_path / "site.toml")
    cluster = load_tasks(config.tasks, tmp_path, config.cluster)["t"].task
    start = cluster.initial(0)
    found = start.trainable_D - cluster.train_privately(start, make_job(5, TIGHT)).model.trainable_D
    assert_close(found, reference(replace(cluster), replace(cluster).train_data(), weigh_sum))


@pytest.mark.slow
def test_a_cluster_takes_undeclared_weights_from_the_plan_or_refuses(tmp_path):
    counted = "12 / torch.bincount(torch.tensor([row[1] for row in rows]))"
    source = CLUSTER_TASK.replace("torch.tensor([1.0, 4.0, 20.0])", counted).replace("weights=True", "weights=False")
    (tmp_path / "counted.py").write_text(source)
    entry = 'tasks.t = { entry = "counted.py:make", layout = { dp = 2, shard = true } }'
    (tmp_path / "site.toml").write_text(f'name = "a"\nfederation = "f"\nserver = "localhost:1"\n{entry}')
    config = load(SiteConfig, tmp_path / "site.toml")
    cluster, job = load_tasks(config.tasks, tmp_path, config.cluster)["t"].task, make_job(5, TIGHT)
    with pytest.raises(CannotLearn, match="not known to be public"):
        cluster.private_terms(job)
    job = replace(job, training=job.training.model_copy(update={"parameters": {"class_weights": WEIGHTS.tolist()}}))
    start = cluster.initial(0)
    with use_parameters(job.training.parameters):  # as a site does
        found = start.trainable_D - cluster.train_privately(start, job).model.trainable_D
    assert_close(found, reference(replace(cluster), replace(cluster).train_data(), weigh_sum))


@pytest.mark.parametrize("case", ["positional", "smoothed", "batched", "batched, several labels"])
def test_the_weights_of_the_plan_replace_those_of_the_loss(case, monkeypatch):
    losses, weigh = CASES[case]
    task, records, public = make_task(**losses, public_class_weights=False), draw_records(), WEIGHTS.tolist()
    expected = reference(task, records, weigh)
    monkeypatch.setattr(WEIGHTS, "data", torch.tensor([7.0, 0.0, np.inf]))
    with use_parameters({"class_weights": public}):
        assert_close(clipped_sum(task, records), expected)


@pytest.mark.parametrize("reentrant", [False, True])
def test_a_checkpoint_cannot_bring_back_the_weights_that_the_plan_replaces(reentrant):
    task = make_task(partial(checkpoint, weighted, use_reentrant=reentrant), public_class_weights=False)
    with use_parameters({"class_weights": [1, 2, 3]}), pytest.raises(CannotLearn, match="checkpointed"):
        clipped_sum(task, draw_records())


def test_one_very_rare_class_leaves_the_others_a_useful_share():
    weights, records = torch.tensor([1.0, 2.0, 500.0]), draw_records()
    task = make_task(example_losses=lambda logits, labels: cross_entropy(logits, labels, weights, reduction="none"))

    def weigh(logits, label):
        return weights[label] * cross_entropy(logits, torch.tensor(label)), [0.05, 0.1, 1.0][label]

    np.testing.assert_allclose(clipped_sum(task, records), reference(task, records, weigh), atol=1e-6)
