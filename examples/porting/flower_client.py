"""A Flower app that classifies handwritten digits. foedus needs only its last line, and also splits the images."""

from __future__ import annotations

import foedus
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import cross_entropy

app = ClientApp()


def build_model() -> nn.Module:
    return nn.Sequential(nn.Linear(64, 24), nn.BatchNorm1d(24), nn.ReLU(), nn.Linear(24, 10))


def load_data(context: Context, *, held_out: bool) -> tuple[torch.Tensor, torch.Tensor]:
    """Return this node's images and labels. Later partitions are larger, and a fifth of each is held out."""
    images, labels = load_digits(return_X_y=True)
    part, parts = int(context.node_config["partition-id"]), int(context.node_config["num-partitions"])
    rows = torch.arange(len(labels) * part**2 // parts**2, len(labels) * (part + 1) ** 2 // parts**2)
    rows = foedus.split_records(rows, [0.8, 0.2])[held_out]
    return torch.tensor(images).float()[rows], torch.tensor(labels)[rows]


@app.train()
def train(message: Message, context: Context) -> Message:
    model, (x, y) = build_model(), load_data(context, held_out=False)
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    optimizer = torch.optim.SGD(model.parameters(), lr=message.content["config"]["lr"], momentum=0.9)
    for _ in range(20):
        batch = torch.randperm(len(y))[:32]
        optimizer.zero_grad()
        loss = cross_entropy(model(x[batch]), y[batch])
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    metrics = MetricRecord({"train_loss": loss.item(), "num-examples": len(y)})
    return Message(RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics}), reply_to=message)


@app.evaluate()
def evaluate(message: Message, context: Context) -> Message:
    model, (x, y) = build_model().eval(), load_data(context, held_out=True)
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    logits = model(x)
    loss, accuracy = cross_entropy(logits, y).item(), (logits.argmax(1) == y).float().mean().item()
    metrics = MetricRecord({"eval_loss": loss, "accuracy": accuracy, "num-examples": len(y)})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)


task = foedus.from_flower(app, initial=build_model, config={"lr": 0.05})
