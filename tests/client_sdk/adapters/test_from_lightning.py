"""``from_lightning`` against Lightning's own ``fit`` and ``validate``."""

from __future__ import annotations

from functools import partial

import foedus
import lightning
import pytest
import torch
import torchmetrics
from foedus.client_sdk.data.cache import get_data_scope
from foedus.errors import ConfigError
from foedus.plan import ExamplePrivacy
from ported import assert_same_update, load_weights, make_job, read_weights, train_rounds
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim import SGD, AdamW, lr_scheduler
from torch.utils.data import DataLoader, TensorDataset, random_split

pytestmark = [pytest.mark.filterwarnings("ignore:::lightning"), pytest.mark.filterwarnings("ignore:.*LeafSpec")]


def plain(module):
    return AdamW(module.parameters(), lr=0.01)


def by_epoch(module):
    optimizer = SGD(module.parameters(), lr=0.1, momentum=0.9, nesterov=True)
    return [optimizer], [lr_scheduler.StepLR(optimizer, 1, 0.5)]


def one_cycle(module):
    groups = [{"params": module.net[0].parameters()}, {"params": module.net[2:].parameters(), "weight_decay": 0.3}]
    optimizer = AdamW(groups)
    scheduler = lr_scheduler.OneCycleLR(optimizer, [0.01, 0.03], module.trainer.estimated_stepping_batches)
    return {"optimizer": optimizer, "lr_scheduler": {"scheduler": scheduler, "interval": "step"}}


def head_only(module):
    return SGD(module.net[-1].parameters(), lr=0.1)


def cosine(module):
    optimizer = SGD(module.parameters(), lr=0.1)
    return [optimizer], [lr_scheduler.CosineAnnealingLR(optimizer, module.trainer.max_epochs)]


class Classifier(lightning.LightningModule):
    def __init__(self, configure=plain):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 3))
        self.f1 = torchmetrics.F1Score("multiclass", num_classes=3, average="macro")
        self.train_accuracy = torchmetrics.Accuracy("multiclass", num_classes=3)
        self.configure = configure

    def training_step(self, batch, batch_idx):
        logits = self.net(batch[0])
        self.log("train_accuracy", self.train_accuracy(logits, batch[1]))
        return {"loss": cross_entropy(logits, batch[1]) * (1 + self.current_epoch / 4)}

    def validation_step(self, batch, batch_idx):
        logits = self.net(batch[0])
        self.f1.update(logits, batch[1])
        self.log("f1", self.f1)
        self.log_dict({"val_loss": cross_entropy(logits, batch[1]), "largest": logits.max()})

    def configure_optimizers(self):
        return self.configure(self)


class Data(lightning.LightningDataModule):
    def __init__(self, seeded=True):
        super().__init__()
        self.seeded = seeded

    def setup(self, stage):
        generator = torch.Generator().manual_seed(1)
        x = torch.randn(70, 6, generator=generator)
        options = {"generator": generator} if self.seeded else {}
        self.parts = random_split(TensorDataset(x, x[:, :3].argmax(1)), [45, 25], **options)

    def on_after_batch_transfer(self, batch, dataloader_idx):
        return 2 * batch[0], batch[1]

    def train_dataloader(self):
        return DataLoader(self.parts[0], batch_size=8)

    def val_dataloader(self):
        return DataLoader(self.parts[1], batch_size=10)


def make_trainer(max_epochs=2, **settings):
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    return lightning.Trainer(accelerator="cpu", max_epochs=max_epochs, **quiet, **settings)


def fit(before, configure, **settings):
    module = Classifier(configure)
    module.load_state_dict(before)
    make_trainer(**settings).fit(module, Data())
    return read_weights(module)


@pytest.mark.parametrize("configure", [plain, by_epoch, one_cycle, head_only])
def test_one_round_equals_fit(configure):
    before, ours = train_rounds(foedus.from_lightning(partial(Classifier, configure), Data))
    assert_same_update(before, ours, fit(before, configure))


def test_clipping_and_accumulation_come_from_the_trainer():
    settings = {"gradient_clip_val": 0.2, "accumulate_grad_batches": 3}
    data = Data()
    data.setup("fit")
    loader = DataLoader(torch.utils.data.Subset(data.parts[0], range(24)), batch_size=4)
    before, ours = train_rounds(foedus.from_lightning(Classifier(by_epoch), loader, trainer=make_trainer(**settings)))
    module = Classifier(by_epoch)
    module.load_state_dict(before)
    make_trainer(**settings).fit(module, loader)
    assert_same_update(before, ours, read_weights(module))


def test_schedule_and_epoch_span_the_rounds():
    before, ours = train_rounds(foedus.from_lightning(partial(Classifier, cosine), Data), rounds=3)
    assert_same_update(before, ours, fit(before, cosine, max_epochs=6))


def test_rounds_with_kept_optimizer_state_equal_one_fit():
    task = foedus.from_lightning(partial(Classifier, one_cycle), Data)
    before, ours = train_rounds(task, rounds=3, keep_optimizer_state=True)
    assert_same_update(before, ours, fit(before, one_cycle, max_epochs=6))


def test_metrics_equal_validate():
    task = foedus.from_lightning(Classifier, Data)
    (expected,) = make_trainer().validate(task.fresh(), Data(), verbose=False)
    measured = task.evaluate(task.initial(0))
    assert measured.num_examples == 25
    assert {name: measured.metrics[name] for name in expected} == pytest.approx(expected, abs=1e-6)


def test_held_out_loss_does_not_depend_on_earlier_training():
    task = foedus.from_lightning(Classifier, Data)
    first = task.initial(0)
    task.train(first, make_job(round=3, rounds=3))
    metrics = task.evaluate(first).metrics
    assert metrics["loss"] == pytest.approx(metrics["val_loss"])


def test_unseeded_split_is_drawn_once():
    task = foedus.from_lightning(Classifier, partial(Data, seeded=False))
    trained = {index for _ in range(3) for index in task.train_data().dataset.indices}
    assert len(trained) == 45
    assert trained.isdisjoint(task.test_data().dataset.indices)


def test_dp_sgd_clips_each_example_of_the_training_step():
    task = foedus.from_lightning(partial(Classifier, cosine), Data)
    module = task.fresh()
    expected = read_weights(module)
    for x, y in task.train_data().dataset:
        gradients = torch.autograd.grad(cross_entropy(module.net(2 * x), y), list(module.parameters()))
        scale = min(1.0, 1 / float(torch.cat([one.flatten() for one in gradients]).norm()))
        for name, gradient in zip(expected, gradients, strict=True):
            expected[name] -= 0.1 * scale * gradient / 45
    job = make_job(privacy=ExamplePrivacy(clip_norm=1.0, noise_multiplier=1e-3), steps=1, batch_size=45)
    result = task.train_privately(task.initial(0), job)
    torch.testing.assert_close(load_weights(task, result.model), expected, rtol=0, atol=2e-5)


def test_hooks_and_callbacks_are_listed():
    def on_plateau(module):
        optimizer = plain(module)
        return {"optimizer": optimizer, "lr_scheduler": lr_scheduler.ReduceLROnPlateau(optimizer), "monitor": "f1"}

    class Hooked(Classifier):
        def on_train_epoch_end(self):
            raise AssertionError

    trainer = make_trainer(callbacks=[lightning.pytorch.callbacks.EarlyStopping("f1")])
    task = foedus.from_lightning(partial(Hooked, on_plateau), Data, trainer=trainer)
    assert task.recipe.not_run == ("EarlyStopping", "Hooked.on_train_epoch_end", "ReduceLROnPlateau")
    assert task.train(task.initial(0), make_job()).num_steps == 12


def test_steps_may_use_the_logger_and_read_the_learning_rate():
    class Reporting(Classifier):
        def training_step(self, batch, batch_idx):
            self.log("lr", self.trainer.optimizers[0].param_groups[0]["lr"])
            self.logger.log_metrics({"lr": self.optimizers().param_groups[0]["lr"]})
            return super().training_step(batch, batch_idx)

        def on_validation_epoch_end(self):
            self.logger.experiment.add_text("epoch", "done")
            self.log("twice", 2 * self.all_gather(self.trainer.callback_metrics["val_loss"]))

    task = foedus.from_lightning(Reporting, Data)
    before, ours = train_rounds(task)
    assert_same_update(before, ours, fit(before, plain))
    metrics = task.evaluate(task.initial(0)).metrics
    assert metrics["twice"] == pytest.approx(2 * metrics["val_loss"])


def test_outputs_of_a_shared_step_are_collected_once():
    class Collecting(Classifier):
        def __init__(self):
            super().__init__()
            self.outputs = {"train": [], "validation": []}

        def training_step(self, batch, batch_idx):
            self.outputs["train" if self.training else "validation"].append(batch[1])
            return cross_entropy(self.net(batch[0]), batch[1])

        validation_step = training_step

        def on_validation_epoch_end(self):
            self.log("count", float(len(torch.cat(self.outputs["validation"]))))

    task = foedus.from_lightning(Collecting, Data)
    assert task.evaluate(task.initial(0)).metrics["count"] == 25


def test_setup_reads_the_length_of_the_run():
    class Decaying(Classifier):
        def setup(self, stage):
            self.num_epochs = self.trainer.max_epochs

        def configure_optimizers(self):
            optimizer = SGD(self.parameters(), lr=0.1)
            return [optimizer], [lr_scheduler.CosineAnnealingLR(optimizer, self.num_epochs)]

    before, ours = train_rounds(foedus.from_lightning(Decaying, Data))
    assert_same_update(before, ours, fit(before, cosine))


@pytest.mark.parametrize(("warmup", "warns"), [(17, False), (500, True)])
def test_long_warmup_is_reported(caplog, warmup, warns):
    def warm_up(module):
        optimizer = plain(module)
        return [optimizer], [{"scheduler": lr_scheduler.LinearLR(optimizer, 0.01, 1, warmup), "interval": "step"}]

    train_rounds(foedus.from_lightning(partial(Classifier, warm_up), Data), rounds=3)
    assert caplog.messages.count("long_warmup") == warns


def test_further_validation_loaders_are_reported(caplog):
    class Several(Data):
        def val_dataloader(self):
            return [super().val_dataloader(), super().train_dataloader()]

    task = foedus.from_lightning(Classifier, Several)
    assert task.evaluate(task.initial(0)).num_examples == 25
    assert "held_out_loaders_skipped" in caplog.messages


def test_replaced_class_weights_are_reported(caplog):
    def build(weights):
        module = Classifier()
        module.site_criterion = nn.CrossEntropyLoss(torch.tensor(weights))
        return foedus.from_lightning(module, Data)

    first = build([1.0, 1.0, 1.0]).initial(0)
    build([1.0, 1.0, 1.0]).evaluate(first)
    assert "site_criterion.weight" not in caplog.text
    build([1.0, 2.0, 9.0]).evaluate(first)
    assert "site_criterion.weight" in caplog.text


@pytest.mark.parametrize("is_frozen", [False, True])
def test_dp_sgd_reports_noise_on_a_backbone_without_gradients(caplog, is_frozen):
    class Transfer(Classifier):
        def training_step(self, batch, batch_idx):
            with torch.no_grad():
                features = self.net[:2](batch[0])
            return cross_entropy(self.net[2](features), batch[1])

    module = Transfer()
    module.net[0].requires_grad_(not is_frozen)
    task = foedus.from_lightning(module, Data)
    job = make_job(privacy=ExamplePrivacy(clip_norm=1.0, noise_multiplier=1.0), steps=1, batch_size=8)
    task.train_privately(task.initial(0), job)
    assert ("dp_sgd_unused_parameters" in caplog.messages) is not is_frozen
    assert "dp_sgd_state_discarded" not in caplog.messages


def test_batch_without_labels_does_not_end_the_round(caplog):
    x = torch.randn(6, 6, generator=torch.Generator().manual_seed(0))
    loader = DataLoader(TensorDataset(x, torch.tensor([0, 1, -100, -100, 2, 0])), batch_size=2)

    class Masked(Classifier):
        def training_step(self, batch, batch_idx):
            return cross_entropy(self.net(batch[0]), batch[1])

    before, ours = train_rounds(foedus.from_lightning(Masked, loader))
    module = Masked()
    module.load_state_dict(before)
    make_trainer().fit(module, loader)
    assert_same_update(before, ours, read_weights(module))
    assert caplog.messages.count("batch_without_labels") == 1


def test_data_module_object_is_set_up_once():
    class Scaling(Data):
        def __init__(self):
            super().__init__()
            super().setup("fit")

        def setup(self, stage):
            self.parts[0].dataset.tensors[0].div_(2)

    before, ours = train_rounds(foedus.from_lightning(Classifier, Scaling()))
    module = Classifier()
    module.load_state_dict(before)
    make_trainer().fit(module, Scaling())
    assert_same_update(before, ours, read_weights(module))


def test_mistakes_name_their_fix():
    class NeedsWidth(Classifier):
        def __init__(self, width):
            super().__init__()

    manual = Classifier()
    manual.automatic_optimization = False
    cases = {
        r"missing 1 required.*lambda: NeedsWidth": NeedsWidth,
        r"optimizes manually.*train_function": manual,
        "exactly one optimizer": partial(Classifier, lambda module: [plain(module), plain(module)]),
        r"self\.trainer\.fit_loop": partial(Classifier, lambda module: module.trainer.fit_loop),
        "expected a LightningModule": nn.Linear(1, 1),
    }
    for message, module in cases.items():
        with pytest.raises(ConfigError, match=message.partition(".*")[0]) as raised:
            foedus.from_lightning(module, Data)
        assert message.partition(".*")[2] in raised.value.hint


def test_the_data_module_is_built_once_per_round():
    builds = []
    task = foedus.from_lightning(Classifier, lambda: builds.append(get_data_scope()) or Data())
    foedus.simulate({"north": task}, rounds=3, training={"steps": 1}, evaluation={"every": 1})
    assert [scope.round for scope in builds if scope and scope.round > 1] == [2, 3]
