"""Without DP, a federation of one site trains each ordinary program as its own loop does."""

from dataclasses import replace
from pathlib import Path

import foedus
import pytest
import torch
from torch.utils.data import DataLoader, Dataset

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(Path(__file__).resolve().parents[2] / "benchmarks" / "support")
    from programs import HELD_OUT, PROGRAMS, frameworks, reference
    from programs.program import seeded

pytestmark = [pytest.mark.slow, pytest.mark.parity]

SIZE = 84  # the last batch is smaller
BATCH_SIZE = 32
ALL_PROGRAMS = PROGRAMS | HELD_OUT


class RecordedRun(Dataset):
    """One epoch at one site, with the order of the examples and the random state that dropout saw in each step."""

    def __init__(self, program, training=None):
        self.examples = program.draw(SIZE, seed=0)
        self.order = []
        self.random_states = []
        self.task = program.task(self)
        self.initial = self.task.initial(0)
        recording = replace(self.task, loss=self.compute_loss)
        self.final = foedus.simulate(
            {"site": recording}, rounds=1, model=self.initial, training=training or {"epochs": 1}
        ).model

    def __len__(self):
        return SIZE

    def __getitem__(self, index):
        self.order.append(index)
        return self.examples[index]

    def compute_loss(self, model, batch):
        self.random_states.append(torch.get_rng_state())
        return self.task.loss(model, batch)

    def prepare(self, model):
        """Give the model the run's initial weights and dropout masks, and return the examples in the run's order."""
        model.load_state_dict(self.task.load_module(self.initial).state_dict())
        model.register_forward_pre_hook(lambda *_: torch.set_rng_state(self.random_states.pop(0)))
        order = self.order[-SIZE:]
        assert sorted(order) == list(range(SIZE))
        return [self.examples[index] for index in order]

    def assert_equals(self, model):
        assert abs(self.final.trainable_D - self.initial.trainable_D).max() > 1e-3
        torch.testing.assert_close(
            self.task.load_module(self.final).state_dict(), model.state_dict(), rtol=0, atol=1e-5
        )


@pytest.mark.parametrize("name", [name for name, program in ALL_PROGRAMS.items() if not program.port])
def test_one_site_equals_a_plain_loop(name):
    program = ALL_PROGRAMS[name]
    run = RecordedRun(
        program, training={"epochs": 1, "batch_size": BATCH_SIZE, "optimizer": "adam", "learning_rate": 0.01}
    )
    model = program.model()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    for batch in DataLoader(run.prepare(model), BATCH_SIZE, collate_fn=program.collate):
        optimizer.zero_grad()
        program.loss(model, batch).backward()
        optimizer.step()
    run.assert_equals(model)


@pytest.mark.filterwarnings("ignore:::lightning", "ignore:.*LeafSpec")
def test_one_site_equals_lightning():
    import lightning

    run = RecordedRun(PROGRAMS["lightning"])
    model = PROGRAMS["lightning"].model()
    trainer = lightning.Trainer(max_epochs=1, accelerator="cpu", logger=False, enable_checkpointing=False)
    trainer.fit(model, DataLoader(run.prepare(model), BATCH_SIZE))
    run.assert_equals(model)


def test_one_site_equals_the_trainer():
    run = RecordedRun(PROGRAMS["trainer"])
    trainer = frameworks.build_trainer(run.examples)
    trainer.args.num_train_epochs = 1
    loader = DataLoader(run.prepare(trainer.model), BATCH_SIZE, collate_fn=trainer.data_collator)
    trainer.get_train_dataloader = lambda: loader
    trainer.train()
    run.assert_equals(trainer.model)


def test_the_reference_updates_only_trainable_parameters(monkeypatch):
    monkeypatch.setattr(reference, "find_noise_multiplier", lambda _: 1.0)
    program = HELD_OUT["lora"]
    with seeded(0):
        initial = program.model()
    with seeded(0):
        trained = reference.train(program, [program.draw(SIZE, seed=0)], "sgd", 0.1, steps=2)
    for name, parameter in initial.named_parameters():
        changed = not torch.equal(parameter, trained.get_parameter(name))
        assert changed == parameter.requires_grad, name
