"""Members of release 0.2.0 share jobs with current ones, so protocol 1 must keep every byte of its messages."""

import hashlib

import numpy as np
import pytest
from foedus.aggregators.decision import Closest, Middle
from foedus.privacy.committee.mpc.evaluate import reveal_distances, sum_kept
from foedus.privacy.committee.mpc.keystream import read_keystream
from foedus.privacy.committee.mpc.planes import packed_bytes
from four_parties import run_members


def hash_messages(statistic, d, **options):
    """Return a hash of all messages for five rows of 17 bits. Without a statistic, the members compute distances."""
    shares = read_keystream(bytes(32), 0, 4 * 5 * packed_bytes(d, 17)).reshape(4, 5, -1)
    digests = [hashlib.sha256() for _ in range(4)]

    def program(member):
        section = member.section(shares, d, 17)
        if statistic is None:
            return reveal_distances(member.party, section, range(5), [d], [0])
        return sum_kept(member.party, section, range(5), statistic, member.write)

    def record(sender, receiver, index, data):
        digests[sender].update(np.array([receiver, len(data)], "<u8").tobytes() + data)
        return data

    run_members(program, record, [bytes([g]) * 32 for g in range(4)], **options)
    return hashlib.sha256(b"".join(digest.digest() for digest in digests)).hexdigest()[:16]


# The hashes come from the engine of release 0.2.0. The large inputs exceed one batch of its blocks.
@pytest.mark.parametrize(
    ("statistic", "d", "expected"),
    [
        (Middle(1), 10_000, "58c5830b21ec6a9f"),
        (None, 110_000, "ff2102763e5d3b77"),
        pytest.param(Middle(1), 2_000_000, "324772d1d9c810e7", marks=pytest.mark.slow),
        pytest.param(Closest(2), 1_000_000, "0714c4a47904d5e5", marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_the_messages_are_those_of_the_release(statistic, d, expected):
    assert hash_messages(statistic, d, protocol_1=True) == expected
