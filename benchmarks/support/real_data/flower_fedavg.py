"""The network under Flower's FedAvg, with its nodes in this process. It needs the environment of `make flower`."""

from __future__ import annotations

import math

import numpy as np
import pandas as pd
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from .federated import build_network, compute_losses, convert_outputs, make_dataset
from .tasks import Task

ROUNDS = 30
LEARNING_RATES = (0.003, 0.01, 0.03, 0.1, 0.3)


def predict_flower(task: Task, train: pd.DataFrame, new: pd.DataFrame) -> np.ndarray:
    """Run one epoch of SGD per round on standardised columns. The held-out rows select the rate and the round."""
    sites = [make_dataset(task, rows, train) for _, rows in train.groupby("site")]
    validation = make_dataset(task, task.select("held-out"), train)
    runs = [_run(task, sites, validation, rate) for rate in LEARNING_RATES]
    _, model = min(runs, key=lambda run: run[0])
    with torch.no_grad():
        return convert_outputs(task.kind, model(torch.tensor(task.encode(new, train))).double()).numpy()


def _run(task: Task, sites: list[TensorDataset], validation: TensorDataset, rate: float) -> tuple[float, nn.Module]:
    from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
    from flwr.clientapp import ClientApp
    from flwr.serverapp.strategy import FedAvg
    from foedus.client_sdk.tasks.adapters.flower.telemetry import disable_telemetry
    from foedus.simulations.flower.grid import InProcessGrid

    disable_telemetry()
    torch.manual_seed(0)
    model = build_network(task.kind, validation.tensors[0].shape[1], "exact")
    app, models = ClientApp(), {}

    @app.train()
    def train(message: Message, context: Context) -> Message:
        data = sites[int(context.node_config["partition-id"])]
        model.load_state_dict(message.content["arrays"].to_torch_state_dict())
        optimizer = torch.optim.SGD(model.parameters(), rate)
        for batch in DataLoader(data, 32, shuffle=True):
            optimizer.zero_grad()
            compute_losses(task.kind, model, batch).mean().backward()
            optimizer.step()
        content = {"arrays": ArrayRecord(model.state_dict()), "metrics": MetricRecord({"num-examples": len(data)})}
        return Message(RecordDict(content), reply_to=message)

    def evaluate(_round: int, arrays: ArrayRecord) -> MetricRecord:
        model.load_state_dict(arrays.to_torch_state_dict())
        with torch.no_grad():
            loss = float(compute_losses(task.kind, model, validation.tensors).mean())
        if math.isfinite(loss):
            models[loss] = arrays.to_torch_state_dict()
        return MetricRecord({"loss": loss})

    grid, initial = InProcessGrid(app, len(sites)), ArrayRecord(model.state_dict())
    FedAvg(fraction_evaluate=0.0).start(grid, initial, ROUNDS, evaluate_fn=evaluate)
    model.load_state_dict(models[min(models)])
    return min(models), model
