"""What was measured of a task at this site, as a file, and as the planner takes it; needs no torch."""

from __future__ import annotations

from pathlib import Path

from ....core.configuration import Settings, validate_json
from ....core.files import write_private
from ..planner.hardware import Hardware, Link
from ..planner.model import Block, MeasuredModel

FORWARD_FRACTION = 1 / 3  # of forward and backward
GPU_OVERLAP = 0.5
NO_LINK = Link(1e18, 0.0)


class ProbedBlock(Settings):
    """One block on one device, alone.

    Forward and backward take ``call_seconds``, and ``example_seconds`` for each example.
    ``kept_bytes`` and ``output_bytes`` are of one example. ``trained`` parameters lie in ``trained_tensors``. Tensor
    parallelism divides the share ``divisible`` of the block, with ``exchanges`` sums over its ranks in a forward pass.
    """

    name: str
    parameters: int
    trained: int
    example_seconds: float
    call_seconds: float
    kept_bytes: float
    output_bytes: float
    trained_tensors: int = 0
    divisible: float = 0.0
    exchanges: int = 0


class ProbedSite(Settings):
    """A task's blocks and this site's devices, as ``probe`` measured them.

    Attributes:
        blocks: in order; one without a name if the model is not known to be a sequence.
        item_bytes: of a weight.
        num_devices, per_machine, memory_bytes: as in ``Hardware``.
        inside, between: bandwidth and latency of the links; None where there is none.
        on_gpu: whether devices communicate while they compute.
        cores: as in ``Hardware``.
        tp: degrees of tensor parallelism that work.
        update: seconds of the optimizer for each tensor, and for each parameter.
        sharing_seconds: as in ``Hardware``.
        half_speedup: how many times faster products in bfloat16 make a pass; 0 if the model does not work so.
    """

    blocks: tuple[ProbedBlock, ...]
    item_bytes: int
    num_devices: int
    per_machine: int
    memory_bytes: float
    inside: tuple[float, float] | None
    between: tuple[float, float] | None
    on_gpu: bool
    cores: float
    tp: tuple[int, ...] = ()
    update: tuple[float, float] = (0.0, 0.0)
    sharing_seconds: float = 0.0
    half_speedup: float = 1.0

    @property
    def is_sequence(self) -> bool:
        """Whether a pipeline can cut the model."""
        return bool(self.blocks[0].name)

    def model(self) -> MeasuredModel:
        """For the planner."""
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
        """For the planner."""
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
    """Keep it in ``folder``.

    Raises:
        StoreError: it cannot be written.
    """
    write_private(folder / "probe.json", site.model_dump_json())


def read_probe(path: Path) -> ProbedSite | None:
    """What was kept in a file, if it is there.

    Raises:
        ConfigError: it is malformed.
    """
    try:
        return validate_json(ProbedSite, path.read_text(), str(path))
    except FileNotFoundError:
        return None
