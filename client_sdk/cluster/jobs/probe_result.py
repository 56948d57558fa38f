"""Benchmark (probe) results: file format and conversion for the parallelism planner. Does not import torch."""

from __future__ import annotations

from pathlib import Path

from ....core.configuration import Settings, validate_json
from ....core.files import write_private
from ..planner.hardware import Hardware, Link
from ..planner.model import Block, MeasuredModel

FORWARD_FRACTION = 1 / 3  # forward time as a fraction of forward plus backward
GPU_OVERLAP = 0.5  # fraction of compute time that can hide communication
NO_LINK = Link(1e18, 0.0)  # zero-cost placeholder for a single device


class ProbedBlock(Settings):
    """Measured cost of one block on an otherwise idle device.

    A forward and backward pass takes ``call_seconds`` plus ``example_seconds`` per example. ``divisible`` is the
    fraction of the block that tensor parallelism shards. See the planner's ``Block`` for the other fields.
    """

    name: str
    parameters: int
    trained: int  # trainable parameters
    example_seconds: float
    call_seconds: float
    kept_bytes: float  # activations saved for the backward pass, per example
    output_bytes: float
    trained_tensors: int = 0
    divisible: float = 0.0
    exchanges: int = 0  # tensor-parallel all-reduces per forward pass


class ProbedSite(Settings):
    """Probe result for one task on this site's hardware.

    Attributes:
        blocks: Blocks in order, or one unnamed block if the model's blocks are unknown.
        item_bytes: Bytes per weight element.
        num_devices, per_machine, memory_bytes: See ``Hardware``.
        inside, between: Bandwidth and latency within and between machines. None if there is no such link.
        on_gpu: The devices are GPUs, so communication can overlap with compute.
        tp: Tensor-parallel degrees that passed validation.
        update: Optimizer seconds per tensor and per parameter.
        half_speedup: Speed-up under bfloat16 autocast, or 0 if the model fails with it.
    """

    blocks: tuple[ProbedBlock, ...]
    item_bytes: int
    num_devices: int
    per_machine: int
    memory_bytes: float
    inside: tuple[float, float] | None
    between: tuple[float, float] | None
    on_gpu: bool
    cores: float  # ranks per machine that can compute at full speed simultaneously
    tp: tuple[int, ...] = ()
    update: tuple[float, float] = (0.0, 0.0)
    sharing_seconds: float = 0.0  # DTensor overhead per tensor-parallel all-reduce
    half_speedup: float = 1.0

    @property
    def is_sequence(self) -> bool:
        """True if the model's blocks are known, so it can be split into pipeline stages."""
        return bool(self.blocks[0].name)

    def model(self) -> MeasuredModel:
        """Build the planner's cost model."""
        return MeasuredModel(
            measured=tuple(
                Block(
                    name=block.name,
                    parameters=block.parameters,
                    trained=block.trained,
                    trained_tensors=block.trained_tensors,
                    forward_seconds=FORWARD_FRACTION * block.example_seconds,
                    backward_seconds=(1 - FORWARD_FRACTION) * block.example_seconds,
                    call_seconds=block.call_seconds,
                    kept_bytes=block.kept_bytes,
                    output_bytes=block.output_bytes,
                    exchanges=block.exchanges,
                    exchanged_bytes=block.output_bytes,
                )
                for block in self.blocks
            ),
            divisible=tuple(block.divisible for block in self.blocks),
            degrees=self.tp,
        )

    def hardware(self) -> Hardware:
        """Build the planner's hardware description."""
        inside = Link(*self.inside) if self.inside else NO_LINK
        return Hardware(
            num_devices=self.num_devices,
            per_machine=self.per_machine,
            memory_bytes=self.memory_bytes,
            inside=inside,
            between=Link(*self.between) if self.between else inside,
            overlap=GPU_OVERLAP if self.on_gpu else 0.0,
            cores=self.cores,
            tensor_update_seconds=self.update[0],
            parameter_update_seconds=self.update[1],
            sharing_seconds=self.sharing_seconds,
        )


def write_probe(folder: Path, site: ProbedSite) -> None:
    """Write ``probe.json`` in ``folder``."""
    write_private(folder / "probe.json", site.model_dump_json())


def read_probe(path: Path) -> ProbedSite | None:
    """Read a probe result. Return None if the file is missing and raise ``ConfigError`` if it is malformed."""
    try:
        return validate_json(ProbedSite, path.read_text(), str(path))
    except FileNotFoundError:
        return None
