"""Flower ClientApp that runs the unmodified heart task for one hospital."""

from __future__ import annotations

from flwr.app import Context
from foedus import TorchTask
from foedus.examples.heart.baseline import heart_plan
from foedus.examples.heart.data import HOSPITALS
from foedus.examples.heart.task import task_for
from foedus.simulations.flower import client_app, guard_ray_start

guard_ray_start()  # otherwise Ray contacts cloud metadata services

plan = heart_plan()  # heart_plan("private_plan") trains by DP-SGD, for ten rounds


def task(context: Context) -> TorchTask:
    """Return the task of this node's hospital."""
    return task_for(hospital=HOSPITALS[int(context.node_config["partition-id"])])


app = client_app(task, training=plan.training, privacy=plan.example_privacy, rounds=plan.rounds, seed=plan.seed)
