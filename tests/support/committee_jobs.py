"""Committee jobs on arrays, a member who cheats, and a reference that shares no code with the protocol."""

import io
from dataclasses import dataclass, field, replace

import numpy as np
from foedus.aggregators.registry import aggregator_for
from foedus.plan import AggregatorPlan
from foedus.privacy.committee.protocol.descriptor import Stage
from foedus.privacy.committee.protocol.output import combine_ranges, combine_update
from foedus.privacy.committee.protocol.ranges import encode_ranges_record
from local_committee import LocalCommittee, MemoryLock, create_layout

FEWEST_SITES = {
    "trimmed-mean": 3,
    "median": 3,
    "krum": 5,
    "multi-krum": 5,
    "bulyan": 7,
    "bulyan-selection": 7,
    "mda": 3,
}


def round_to_grid(plan, values, sizes, exponents):
    """Return the values after quantisation, as float64."""
    bits = 16 if plan.name in ("trimmed-mean", "median") else 17
    steps = np.repeat([2.0 ** (exponent + 1 - bits) for exponent in exponents], sizes)
    largest = 2 ** (bits - 1) - 1
    return np.clip(np.rint(values / steps), -largest, largest) * steps


def apply_plain_rule(plan, rounded_ND):
    """Return the plain rule's result. A mean of whole updates is recomputed without the rounding of its weights."""
    result = aggregator_for(plan)(rounded_ND.astype(np.float32))
    if result.weights_N is None:
        return result.update_D
    return rounded_ND[list(result.selected)].mean(axis=0).astype(np.float32)


def store_ranges(local, descriptor):
    """Give every candidate the record of a first stage in which all sites determined the descriptor's ranges."""
    record = encode_ranges_record(descriptor, descriptor.exponents, local.roster.by_id)
    for candidate in range(len(local.records)):
        local.ranges[candidate, descriptor.round, local.create_job(descriptor, []).ranges_slot] = MemoryLock(record)


class Round:
    """One stage of a round on 70 values in two tensors, with honest uploads that a test may replace."""

    SIZES, EXPONENTS = (50, 20), (-4, -3)

    def __init__(self, name="trimmed-mean", num_sites=5, num_candidates=6, stage=Stage.UPDATE, quorum=None):
        self.plan, self.layout = AggregatorPlan(name=name, f=1), create_layout(self.SIZES)
        self.updates = np.random.default_rng(num_sites).normal(0, 0.01, (num_sites, 70)).astype(np.float32)
        self.local = LocalCommittee(num_sites, num_candidates)
        self.descriptor = replace(self.local.describe(self.plan, self.layout), min_updates=quorum or num_sites)
        if stage is Stage.UPDATE:
            self.descriptor = replace(self.descriptor, stage=stage, exponents=self.EXPONENTS)
            store_ranges(self.local, self.descriptor)
        self.headers = [self.local.upload(self.descriptor, site, row) for site, row in enumerate(self.updates)]

    def job(self, members=(0, 1, 2, 3), **changes):
        return replace(self.local.create_job(self.descriptor, self.headers, members), **changes)

    def resign(self, site, **changes):
        self.headers[site] = replace(self.headers[site], **changes).sign(self.local.signers[site])

    def spoil_boxes(self, site, candidates):
        boxes = self.headers[site].boxes
        self.resign(site, boxes=tuple(bytes(len(box)) if i in candidates else box for i, box in enumerate(boxes)))

    def combine(self, job, run):
        """Return the exponents or the aggregate."""
        if job.descriptor.stage is Stage.RANGES:
            return np.array(combine_ranges(job, run.reports, run.open_output).exponents)
        out = io.BytesIO()
        self.aggregate = combine_update(job, run.reports, run.open_output, self.layout, out)
        return np.frombuffer(out.getvalue(), "<f4")

    def compute(self, job=None, cheater=None):
        job = job or self.job()
        return self.combine(job, self.local.run(job, cheater.wrap) if cheater else self.local.run(job))

    def expected(self, without=()):
        rows = np.delete(self.updates, list(without), axis=0)
        if self.descriptor.stage is Stage.RANGES:
            return np.array([np.ceil(np.log2(np.abs(part).max())) for part in np.split(rows, [50], axis=1)])
        plan = self.plan.model_copy(update={"f": 1 - len(without)})
        return apply_plain_rule(plan, round_to_grid(plan, rows, self.SIZES, self.EXPONENTS))


@dataclass
class Cheater:
    """The member at ``position``. ``tamper(receiver, step, data)`` returns what it sends instead, or None."""

    position: int
    tamper: object
    steps: list = field(default_factory=lambda: [0] * 4)
    channel: object = None

    def wrap(self, position, channel):
        if position != self.position:
            return channel
        self.channel, self.steps = channel, [0] * 4
        return self

    def send(self, to, lane, data):
        data = self.tamper(to, self.steps[to], bytes(data))
        self.steps[to] += 1
        if data is not None:
            self.channel.send(to, lane, data)

    def receive(self, sender, lane):
        return self.channel.receive(sender, lane)


def flip(data, index, mask=1):
    changed = bytearray(data)
    changed[index] ^= mask
    return bytes(changed)
