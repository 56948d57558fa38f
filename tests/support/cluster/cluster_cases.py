"""Per-rank functions for the cluster training tests, run by ``cluster_launching.launch``."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
from cluster_models import NUM_BLOCKS, ModelName, task
from foedus.algorithms.interface.correction import Term
from foedus.client_sdk.config.cluster import ClusterSettings, ParallelLayout
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.tasks.torch_task import TorchTask
from foedus.client_sdk.trainer.cluster.communication import Communication
from foedus.client_sdk.trainer.cluster.loops.step import list_trainable
from foedus.client_sdk.trainer.cluster.loops.training import train
from foedus.client_sdk.trainer.cluster.mesh import make_mesh
from foedus.client_sdk.trainer.cluster.model.blocks import infer_blocks
from foedus.client_sdk.trainer.cluster.monitor.observe import Advice, NullObserver, StepReport
from foedus.client_sdk.trainer.cluster.parallel.build import parallelize_model
from foedus.client_sdk.trainer.cluster.parallel.tensor_check import find_tp_config
from foedus.client_sdk.training.loop import Batches
from foedus.client_sdk.training.schedule import batches
from foedus.plan import LocalTraining
from torch.distributed.tensor import DTensor

CPU = torch.device("cpu")
TRAINING = LocalTraining(
    steps=10, batch_size=9, optimizer="sgd", learning_rate=0.1, momentum=0.9, max_gradient_norm=0.5
)


ALONE, BY_TWO = ParallelLayout(), ClusterSettings(micro_batch_size=2)
BY_SEQUENCE: dict[str, Any] = {
    "embed": "sequence",
    "embed.token": "vocabulary",
    "layers.*.norm*": "sequence",
    "norm": "sequence",
    "layers.*.[qkv]": "colwise",
    "layers.*.up": "colwise",
    "layers.*.o": "rowwise",
    "layers.*.down": "rowwise",
    "head": "vocabulary",
}
BY_HEADS = {pattern: style for pattern, style in BY_SEQUENCE.items() if style != "sequence"}


@dataclass(frozen=True)
class Case:
    """One model trained in one layout."""

    model: ModelName
    layout: ParallelLayout = ALONE
    settings: ClusterSettings = BY_TWO
    training: LocalTraining = TRAINING
    costs: tuple[float, ...] | None = None
    by_sequence: bool = False
    communications: tuple[Communication, ...] = ()


@dataclass(frozen=True)
class Advising(NullObserver):
    """Advises a case's communications in turn, one after each step."""

    case: Case

    def on_step_end(self, report: StepReport) -> Advice | None:
        if not (turns := self.case.communications):
            return None
        return Advice(speeds=(1.0,) * self.case.layout.dp, communication=turns[(report.step - 1) % len(turns)])


@dataclass(frozen=True)
class Trained:
    """What a rank knows after a case: the whole state, and what training said of itself."""

    state: dict[str, np.ndarray]
    num_steps: int
    mean_loss: float


def job(training: LocalTraining = TRAINING, **changes: Any) -> TrainingJob:
    """A job with a fixed seed."""
    return TrainingJob(**({"run": "r", "round": 1, "site": "s", "training": training, "seed": 3} | changes))


def trained(case: Case) -> Trained:
    """Train a case on the ranks of this launch."""
    work = task(case.model)
    if case.model == "attention-dropout":
        work = replace(work, tensor_parallel=BY_HEADS)
    return trained_task(replace(work, tensor_parallel=BY_SEQUENCE) if case.by_sequence else work, case)


def trained_in_float32(case: Case) -> tuple[np.ndarray, Trained]:
    """Train a case in float32. Also return its initial tensors as one vector, in the order of their names."""
    work = task(case.model)
    single = replace(work, model=lambda: work.model().float())
    initial = single.fresh().state_dict()
    return np.concatenate([initial[name].numpy().ravel() for name in sorted(initial)]), trained_task(single, case)


def count_gathers(case: Case) -> int:
    """Return the number of times that FSDP gathers weights while a case trains."""
    name = "all_gather_single" if hasattr(dist, "all_gather_single") else "all_gather_into_tensor"
    with mock.patch.object(dist, name, wraps=getattr(dist, name)) as gather:
        trained(case)
    return gather.call_count


def trained_task(work: TorchTask, case: Case) -> Trained:
    """Train a task as a case says."""
    mesh = make_mesh(case.layout, "cpu")
    examples = work.train_data()
    data = Batches(examples, case.training.batch_size, work.collate, CPU)
    model = parallelize_model(work, mesh, case.settings, case.training, CPU, data.batch(range(2)), case.costs)
    mu = case.training.proximal_mu
    weights = [model.masters.of(one).detach().clone() for one in list_trainable(model)]
    terms = [Term(mu, weight, None) for weight in weights if mu]
    size = case.settings.micro_batch_size
    assert size is not None
    progress = train(model, data, job(case.training), size, terms=terms, observer=Advising(case))
    return Trained(whole_state(model.parts), progress.num_steps, progress.loss_sum / progress.num_seen)


def all_trained(cases: list[Case]) -> list[Trained]:
    """Train several cases one after the other."""
    return [trained(case) for case in cases]


def whole_state(parts: tuple[torch.nn.Module, ...]) -> dict[str, np.ndarray]:
    """Every tensor of the whole model, from all ranks; a tensor that ranks disagree on is NaN."""
    mine = {}
    for part in parts:
        for name, tensor in part.state_dict().items():
            value = tensor.full_tensor() if isinstance(tensor, DTensor) else tensor
            mine[name] = value.detach().cpu().numpy().copy()
    everyone: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(everyone, mine)
    whole: dict[str, np.ndarray] = {}
    for state in everyone:
        for name, value in state.items():
            agrees = name not in whole or np.allclose(whole[name], value, rtol=0, atol=1e-13)
            whole[name] = value if agrees else np.full_like(value, np.nan, dtype=np.float64)
    return whole


def sharing(
    name: ModelName, tensor_parallel: dict[str, Any] | None = None
) -> tuple[dict[str, str], bool, dict[Any, int]]:
    """What tensor parallelism over all ranks makes of a model: plan, whether the loss is spread, dropouts."""
    work = replace(task(name), tensor_parallel=tensor_parallel)
    mesh = make_mesh(ParallelLayout(tp=dist.get_world_size()), "cpu")
    sample = work.collate([work.train_data()[index] for index in range(2)])
    blocks = infer_blocks(work.fresh(), work, sample, CPU)
    found = find_tp_config(work, blocks, sample, mesh.axis("tp"))
    return dict(found.plan), found.spread_output, found.dims


def by_hand(case: Case) -> Trained:
    """A case without dropout in one process and in plain torch: micro-batches, mean loss, clipping, SGD."""
    work, training = task(case.model), case.training
    examples, module = work.train_data(), work.fresh()
    parameters = [parameter for parameter in module.parameters() if parameter.requires_grad]
    optimizer = torch.optim.SGD(parameters, training.learning_rate, training.momentum)
    size, losses, num_seen = case.settings.micro_batch_size or 1, 0.0, 0
    for _, indices in batches(job(training).seed, len(examples), training.batch_size, 0, training.steps or 0):
        optimizer.zero_grad()
        for first in range(0, len(indices), size):
            chosen = indices[first : first + size]
            loss = work.loss(module, work.collate([examples[int(index)] for index in chosen]))
            (loss * len(chosen) / len(indices)).backward()
            losses += float(loss.detach()) * len(chosen)
        norm = torch.stack([p.grad.norm() for p in parameters if p.grad is not None]).norm()
        limit = training.max_gradient_norm or float("inf")
        for parameter in parameters:
            if parameter.grad is not None and norm > limit:
                parameter.grad *= limit / norm
        optimizer.step()
        num_seen += len(indices)
    state = {name: tensor.detach().numpy().copy() for name, tensor in module.state_dict().items()}
    return Trained(state, training.steps or 0, losses / num_seen)


@dataclass(frozen=True)
class _Unweighted:
    """An engine for which every micro-batch counts as a whole step."""

    engine: Any

    def run(self, works: Any, scale: float, communication: Any) -> torch.Tensor:
        heavy = [replace(work, micro_batch=replace(work.micro_batch, weight=1.0)) for work in works]
        return self.engine.run(heavy, scale, communication)


def wrongly_trained(case: Case, how: str) -> Trained:
    """Train a case with a mistake that parallel training is known for."""
    work, training = task(case.model), case.training
    mesh = make_mesh(case.layout, "cpu")
    examples = work.train_data()
    if how == "same data on both ranks" and dist.get_rank() == 1:
        examples = type(examples)(examples.inputs[:1].expand(22, -1), examples.targets[:1].expand(22, -1))
    data = Batches(examples, training.batch_size, work.collate, CPU)
    sample = Batches(work.train_data(), 2, work.collate, CPU).batch(range(2))
    if how == "stage-local clipping":
        training = training.model_copy(update={"max_gradient_norm": None})
    model = parallelize_model(work, mesh, case.settings, training, CPU, sample, [1.0] * NUM_BLOCKS)
    if how == "no gradient exchange":
        model = replace(model, engine=replace(model.engine, replicas=None))
    elif how == "pipeline without 1/m":
        model = replace(model, engine=_Unweighted(model.engine))
    elif how == "stage-local clipping":
        for part, optimizer in zip(model.parts, model.optimizers, strict=True):
            assert optimizer is not None
            optimizer.register_step_pre_hook(
                lambda *_args, part=part: torch.nn.utils.clip_grad_norm_(part.parameters(), 0.5) and None
            )
    progress = train(model, data, job(training), case.settings.micro_batch_size or 1)
    state = {}
    for part in model.parts:
        state |= {name: tensor.detach().numpy().copy() for name, tensor in part.state_dict().items()}
    everyone: list[Any] = [None] * dist.get_world_size()
    dist.all_gather_object(everyone, state)
    whole = {name: value for one in reversed(everyone) for name, value in one.items()}
    return Trained(whole, progress.num_steps, progress.loss_sum / progress.num_seen)
