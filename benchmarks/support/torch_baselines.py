"""Plain PyTorch training steps for each parallel layout, as baselines for cluster training.

A step takes this rank's examples, computes and exchanges gradients, runs the optimizer and all-reduces the loss. It
does no seeding, validation or checkpointing.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from foedus.examples.shakespeare.model import CharacterGPT
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.distributed.tensor import Replicate
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel

Step = Callable[[Tensor, Tensor], float]
LEARNING_RATE = 1e-3


def one_process(model: CharacterGPT) -> Step:
    """Build a step for the whole model on one rank."""
    return _make_step(model, model)


def replicas(model: CharacterGPT) -> Step:
    """Build a DistributedDataParallel step."""
    wrapped = DistributedDataParallel(model, gradient_as_bucket_view=True)
    return _make_step(model, wrapped)


def sharded(model: CharacterGPT) -> Step:
    """Build an FSDP2 step."""
    for block in model.blocks:
        fully_shard(block)
    fully_shard(model)
    return _make_step(model, model)


def tensor_parallel(model: CharacterGPT) -> Step:
    """Build a step with column- and row-parallel layers."""
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    plan: dict[str, Any] = {"embedding.character": RowwiseParallel(input_layouts=Replicate())}
    for number in range(len(model.blocks)):
        block = f"blocks.{number}"
        plan |= {f"{block}.attention.{name}": ColwiseParallel() for name in ("query", "key", "value")}
        plan |= {f"{block}.up": ColwiseParallel(), f"{block}.down": RowwiseParallel()}
        plan[f"{block}.attention.out"] = RowwiseParallel()
    parallelize_module(model, mesh, {**plan, "head": ColwiseParallel(output_layouts=Replicate())})
    return _make_step(model, model)


def pipeline(model: CharacterGPT, micro_batches: int) -> Step:
    """Build a two-stage 1F1B pipeline step."""
    rank, half = dist.get_rank(), len(model.blocks) // 2
    part: nn.Module = (
        nn.Sequential(model.embedding, *model.blocks[:half])
        if rank == 0
        else nn.Sequential(*model.blocks[half:], model.norm, model.head)
    )
    optimizer = torch.optim.AdamW(part.parameters(), LEARNING_RATE)
    stage = PipelineStage(part, rank, 2, torch.device("cpu"))
    schedule = Schedule1F1B(stage, n_microbatches=micro_batches, loss_fn=_loss)

    def step(characters_BS: Tensor, targets_BS: Tensor) -> float:
        optimizer.zero_grad()
        losses: list[Tensor] = []
        if rank == 0:
            schedule.step(characters_BS)
        else:
            schedule.step(target=targets_BS, losses=losses)
        optimizer.step()
        return _mean(torch.stack(losses).mean().double() if losses else torch.zeros((), dtype=torch.float64), 1)

    return step


def _make_step(model: nn.Module, wrapper: nn.Module) -> Step:
    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE)

    def step(characters_BS: Tensor, targets_BS: Tensor) -> float:
        optimizer.zero_grad()
        loss = _loss(wrapper(characters_BS), targets_BS)
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        return _mean(loss.detach().double(), dist.get_world_size())

    return step


def _mean(loss: Tensor, count: int) -> float:
    dist.all_reduce(loss)
    return float(loss) / count


def _loss(logits_BSV: Tensor, targets_BS: Tensor) -> Tensor:
    return cross_entropy(logits_BSV.flatten(0, 1), targets_BS.flatten())
