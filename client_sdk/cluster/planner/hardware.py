"""Cost model of devices and their interconnects."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Link:
    """An interconnect, with one-way ``bandwidth`` in bytes per second and ``latency`` in seconds."""

    bandwidth: float
    latency: float

    def send(self, num_bytes: float) -> float:
        """Return the seconds needed for a point-to-point transfer."""
        return num_bytes / self.bandwidth + self.latency

    def all_reduce(self, num_ranks: int, num_bytes: float) -> float:
        """Return the seconds for a ring all-reduce (Patarasuk and Yuan 2009).

        Each of p ranks sends 2(p-1)/p of the bytes in 2(p-1) messages.
        An all-gather or a reduce-scatter takes half as long.
        """
        if num_ranks == 1:
            return 0.0
        return 2 * (num_ranks - 1) * (num_bytes / num_ranks / self.bandwidth + self.latency)


def fit_link(num_ranks: int, small: tuple[float, float], large: tuple[float, float]) -> Link:
    """Fit a link to two measured ring all-reduces, each given as (bytes, seconds).

    If the larger one was not slower, as can happen on a busy machine, latency comes from ``small`` alone and bandwidth
    from ``large`` alone.
    """
    messages = 2 * (num_ranks - 1)
    (few, quick), (many, slow) = small, large
    if slow <= quick:
        return Link(bandwidth=messages * many / num_ranks / slow, latency=quick / messages)
    bandwidth = messages * (many - few) / num_ranks / (slow - quick)
    return Link(bandwidth, max(0.0, quick / messages - few / num_ranks / bandwidth))


@dataclass(frozen=True, slots=True, kw_only=True)
class Hardware:
    """A homogeneous cluster with one rank per device.

    Attributes:
        per_machine: Devices per machine.
        memory_bytes: Memory budget of one rank.
        inside: Link between two devices in one machine.
        between: One device's share of the link between machines.
        overlap: Fraction of compute time that can hide communication: about 0.5 on GPUs and 0 on CPUs.
        cores: Number of ranks per machine that can compute at full speed simultaneously.
        tensor_update_seconds, parameter_update_seconds: Optimizer time per tensor and per parameter.
        sharing_seconds: DTensor overhead per tensor-parallel all-reduce, for the forward and backward pass together.
    """

    num_devices: int
    per_machine: int
    memory_bytes: float
    inside: Link
    between: Link
    overlap: float = 0.5
    cores: float = float("inf")
    tensor_update_seconds: float = 0.0
    parameter_update_seconds: float = 0.0
    sharing_seconds: float = 0.0

    def update(self, num_tensors: float, num_parameters: float) -> float:
        """Return the seconds for an optimizer step on one device."""
        return num_tensors * self.tensor_update_seconds + num_parameters * self.parameter_update_seconds

    def slowdown(self, num_ranks: int) -> float:
        """Return the compute slowdown factor when ``num_ranks`` ranks run at once."""
        return max(1.0, min(num_ranks, self.per_machine) / self.cores)

    def link(self, num_ranks: int) -> Link:
        """Return the slowest link among ``num_ranks`` adjacent ranks."""
        return self.inside if num_ranks <= self.per_machine else self.between

    def all_reduce(self, num_replicas: int, ranks_per_replica: int, num_bytes: float) -> float:
        """Return the seconds for a hierarchical all-reduce across replicas that each consist of adjacent ranks.

        It reduce-scatters within each machine, all-reduces between machines, and all-gathers within each machine.
        """
        within = max(1, min(num_replicas, self.per_machine // ranks_per_replica))
        while num_replicas % within:
            within -= 1
        outside = num_replicas // within
        return self.inside.all_reduce(within, num_bytes) + self.between.all_reduce(outside, num_bytes / within)


def usable_bytes(device_bytes: float) -> float:
    """Return 92% of GPU memory minus 1.5 GB, allowing for the CUDA context, NCCL buffers and fragmentation."""
    return max(0.0, 0.92 * device_bytes - 1.5e9)
