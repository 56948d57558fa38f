"""A study measures raw columns. A script gives new patients a budget, and a second study trains only the head."""

from pathlib import Path

import clinic
import foedus
import torch
from administrator import run_command
from foedus.models.modelfile import ModelFile
from torch.utils.data import TensorDataset

YEAR = Path(__file__).with_name("year")


def draw(year):
    values, labels = clinic.draw(1000, seed=year)
    raw = 30_000 + 9_000 * values
    raw[::20, 0] = torch.nan
    return TensorDataset(raw, labels, torch.arange(1000) + 1000 * year)


def task():
    def load(part):
        return foedus.split_records(draw(int(YEAR.read_text())), [0.8, 0.2], key=2)[part]

    return foedus.TorchTask(
        name="risk",
        model=lambda: torch.nn.Sequential(
            foedus.Standardize(6), torch.nn.Linear(6, 128), torch.nn.ReLU(), torch.nn.Linear(128, 2)
        ),
        loss=lambda model, batch: clinic.log_losses(model, batch).mean(),
        train_data=lambda: load(0),
        test_data=lambda: load(1),
        person=2,
    )


def train(client, start, path, layers):
    plan = {"name": layers, "task": "risk", "rounds": 4, "privacy": {"target_epsilon": 8, "layers": layers}}
    run = client.wait(client.submit(plan, start))
    assert run.state == "finished", run.reason
    return task().load_module(ModelFile.open(client.fetch(run, "last", path).path).read())


if __name__ == "__main__":
    YEAR.write_text("1")
    policy = {"datasets": {"risk": {"max_epsilon": 8.0}}}
    with foedus.local_federation(f"{__file__}:task", sites={"north": {}}, policy=policy) as federation:
        first = train(federation.client, task(), "first.safetensors", "all")
        YEAR.write_text("2")
        renewed = run_command("ledger", "new-dataset", "risk", "risk-2", "--home", federation.folder / "north")
        assert renewed["max_epsilon"] == 8
        second = train(federation.client, "first.safetensors", "second.safetensors", "head")
    assert ((first[0].center - 30_000).abs() < 9_000).all()
    assert torch.equal(second[0].scale, first[0].scale)
    assert torch.equal(second[1].weight, first[1].weight)
    assert not torch.equal(second[3].weight, first[3].weight)
    raw, labels, _ = draw(3).tensors
    assert (second(raw).argmax(1) == labels).float().mean() > 0.8
