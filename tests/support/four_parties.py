"""Four members of the MPC engine in threads, linked by queues, on inputs that the test shares itself."""

import os
import queue
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from itertools import permutations

import numpy as np
from foedus.privacy.committee.mpc.channel import Conflict, Stopped
from foedus.privacy.committee.mpc.evaluate import Section
from foedus.privacy.committee.mpc.party import Party
from foedus.privacy.committee.mpc.planes import pack, unpack
from foedus.privacy.committee.network import TYPICAL_LINK


@dataclass
class Member:
    """A member's channel and record. ``tamper(sender, receiver, index, data)`` returns what is sent, or None."""

    position: int
    queues: dict
    tamper: object
    party: Party = None
    result: object = None
    error: Exception = None
    sent: list = field(default_factory=list)
    received: list = field(default_factory=list)
    output: list = field(default_factory=list)
    round_trips: int = 0

    def send(self, to, lane, data):
        data = self.tamper(self.position, to, len(self.sent), bytes(data))
        self.sent.append((to, data))
        self.queues[self.position, to].put(None if data is None else (self.round_trips + 1, data))

    def receive(self, sender, lane):
        item = self.queues[sender, self.position].get()
        if item is None:
            raise Stopped(peer=sender)
        self.round_trips = max(self.round_trips, item[0])
        self.received.append(item[1])
        return item[1]

    def write(self, shares):
        self.output.append([bytes(share) for share in shares])

    def section(self, shares, num_values, width):
        def read(row, offset, size):
            return [shares[share, row, offset // 8 : (offset + size) // 8] for share in self.party.shares]

        return Section(num_values, width, read)


def share_rows(values_ND, width):
    """Return four XOR shares of the packed rows."""
    packed = np.stack([pack(row, width) for row in values_ND])
    shares = np.frombuffer(os.urandom(4 * packed.nbytes), np.uint64).reshape(4, *packed.shape).copy()
    shares[0] = packed ^ shares[1] ^ shares[2] ^ shares[3]
    return shares


def run_members(
    program,
    tamper=lambda sender, receiver, index, data: data,
    keys=None,
    on_step=lambda member: None,
    pace=TYPICAL_LINK.pace,
):
    """Run ``program(member)`` at all four members and return them."""
    keys = keys or [os.urandom(32) for _ in range(4)]
    queues = {pair: queue.SimpleQueue() for pair in permutations(range(4), 2)}

    def run(position):
        member = Member(position, queues, tamper)
        own = {share: key for share, key in enumerate(keys) if share != position}
        member.party = Party(position, own, member, pace, on_step=lambda: on_step(member))
        try:
            member.result = program(member)
        except (Conflict, Stopped) as error:
            member.error = error
        finally:
            for peer in own:
                queues[position, peer].put(None)
        return member

    with ThreadPoolExecutor(4) as pool:
        return list(pool.map(run, range(4)))


def open_output(members, width, num_values):
    """Check that the members' copies of each output share agree, and return the values."""
    shares = {}
    for member in members:
        assert member.error is None
        for slot, share in enumerate(member.party.shares):
            data = b"".join(block[slot] for block in member.output)
            assert shares.setdefault(share, data) == data
    return unpack(np.bitwise_xor.reduce([np.frombuffer(s, np.uint64) for s in shares.values()]), width, num_values)
