"""Four-party replicated secret sharing, secure with abort against one corrupt member.

The protocol is that of Dalskov, Escudero and Keller, "Fantastic Four: Honest-Majority Four-Party Secure Computation
With Malicious Security" (USENIX Security 2021). A secret is the sum of four shares, in the ring of bits or of integers
modulo 2^64. Member g holds every share and every key except those with index g.

Shape suffixes: S the three shares that a member holds, in ascending order of their indices.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple, TypeVar

import numpy as np

from .blame import Evidence
from .channel import NUM_MEMBERS, Channel
from .gates import multiply_locally
from .keystream import Keystream, derive_key, draw_rows
from .messenger import Messenger, Transfer
from .planes import Words
from .steps import Pace, Steps

T = TypeVar("T")


class Ring(NamedTuple):
    """Addition and subtraction of words."""

    add: np.ufunc
    subtract: np.ufunc


BITS: Final = Ring(np.bitwise_xor, np.bitwise_xor)
INTEGERS: Final = Ring(np.add, np.subtract)

# The six pairs of shares, each as (receiver, outsider) of its cross term.
PAIRS: Final = ((0, 1), (1, 2), (2, 3), (3, 0), (0, 2), (1, 3))
# With those, members 0 and 1 receive twice as much as the others. Every other step uses these.
_MIRRORED_PAIRS: Final = (*PAIRS[:4], (2, 0), (3, 1))


class JointInput(NamedTuple):
    """A value that all members except ``receiver`` and ``outsider`` know, to be added to a shared total.

    Attributes:
        total: This member's C-contiguous shares of the total, by index. Only ``receiver`` and ``outsider`` are used.
        compute: Returns the value. It is called only at the two members that know it.
    """

    receiver: int
    outsider: int
    total: Mapping[int, Words]
    compute: Callable[[], Words]


class Party:
    """One member's state in a job. All four members must call its methods in the same order. Not thread-safe.

    Methods that return ``Steps`` have already sent their messages. Running the steps raises ``Conflict`` or
    ``Stopped`` on a failure, after which only ``collect_evidence`` may be called.

    Args:
        keys: For each other position g, a 32-byte key that is fresh for this job and known to all members but g. The
            caller must have confirmed that the three holders have the same key.
        pace: Selects among circuits with the same result. All members must have the same.
        on_step: Called before each step. It may raise ``Stopped`` to cancel the computation.

    Attributes:
        shares: Indices of the three shares that this member holds, in ascending order.
    """

    def __init__(
        self,
        position: int,
        keys: Mapping[int, bytes],
        channel: Channel,
        pace: Pace,
        *,
        lane: int = 1,
        on_step: Callable[[], None] = lambda: None,
    ) -> None:
        self.position, self.pace = position, pace
        self.shares = tuple(share for share in range(NUM_MEMBERS) if share != position)
        if sorted(keys) != list(self.shares):
            raise ValueError(f"member {position} was given the keys {sorted(keys)}, expected {list(self.shares)}")
        self._keys = dict(keys)
        self._pads = self._open_pads()
        self._messenger = Messenger(position, keys, channel, lane, on_step)

    @property
    def bytes_sent(self) -> int:
        """Total size of the messages sent so far."""
        return self._messenger.bytes_sent

    @property
    def num_steps(self) -> int:
        """Number of steps started so far, over all blocks."""
        return self._messenger.num_steps

    def collect_evidence(self) -> Evidence:
        """Return what this member can publish about a failed job, for ``blame.narrow``."""
        return self._messenger.collect_evidence()

    def by_share(self, x_S: Iterable[T]) -> dict[int, T]:
        """Key this member's three shares by their indices."""
        return dict(zip(self.shares, x_S, strict=True))

    def draw(self, share: int, shape: Sequence[int]) -> Words:
        """Return random words that all members but ``share`` know. All three must draw them."""
        return self._pads[share].words(math.prod(shape)).reshape(shape)

    def bind_pads(self, public: bytes) -> None:
        """Derive all further pads from a value on which the members have not yet confirmed that they agree.

        If two honest members pad different values alike, one's data and the other's tag show the difference to the
        receiver. With independent pads they show nothing. The caller must still compare the value before it receives
        any later step. Each call derives the keys from the previous ones, so no keystream starts twice.
        """
        self._keys = {share: derive_key(key, b"bound/" + public) for share, key in self._keys.items()}
        self._pads = self._open_pads()

    def share_public(self, value: Words) -> Words:
        """Return this member's shares of a public value, which goes into share 0."""
        return np.stack([value if share == 0 else np.zeros_like(value) for share in self.shares])

    def add_inputs(self, inputs: Iterable[JointInput], ring: Ring) -> Steps[None]:
        """Add jointly known values to shared totals, in one step.

        A pad that the receiver does not know goes into the share that it lacks. The value minus the pad goes into the
        outsider's share, and so has to be sent only to the receiver.
        """
        return self._messenger.exchange(self._pad_inputs(inputs, ring), ring.add)

    def exchange(self, transfers: Iterable[Transfer]) -> Steps[None]:
        """XOR jointly known words into their receivers' arrays, in one step. The caller must have padded them."""
        return self._messenger.exchange(transfers, BITS.add)

    def multiply(self, x_S: Words, y_S: Words, pairs: Sequence[tuple[int, int]] = PAIRS) -> Steps[Words]:
        """Return the bitwise AND of two shared arrays, with broadcasting. Costs one step and six bits per gate.

        It is ``add_inputs`` for the six cross terms x_g y_h + x_h y_g, with the local work fused into one pass.

        Args:
            pairs: The cross terms to include. The others must be zero for every input.
        """
        if pairs == PAIRS:
            pairs = (PAIRS, _MIRRORED_PAIRS)[self.num_steps % 2]
        shape, slots = np.broadcast_shapes(x_S.shape, y_S.shape)[1:], self.by_share(range(len(self.shares)))
        known = [(g, h) for g, h in pairs if g != self.position]
        pads = draw_rows([self._pads[g] for g, _ in known], math.prod(shape)).reshape(len(known), *shape)
        product_S = multiply_locally(x_S, y_S, pads, [(slots[g], slots.get(h, -1)) for g, h in known])
        transfers = [
            Transfer(g, h, product_S[slots[h]] if g == self.position else pads[known.index((g, h))])
            for g, h in pairs
            if h != self.position
        ]
        return _then(self.exchange(transfers), product_S)

    def reveal(self, x_S: Words, ring: Ring, to: Sequence[int] = range(NUM_MEMBERS)) -> Steps[Words | None]:
        """Open a shared array to the members ``to``, in one step. The others get None."""
        x = self.by_share(x_S)
        value = np.ascontiguousarray(ring.add(ring.add(x_S[0], x_S[1]), x_S[2])) if self.position in to else None
        transfers = []
        for receiver in to:
            outsider = receiver ^ 1
            if self.position == receiver and value is not None:
                transfers.append(Transfer(receiver, outsider, value))
            elif self.position != outsider:
                transfers.append(Transfer(receiver, outsider, x[receiver].copy()))
        return _then(self._messenger.exchange(transfers, ring.add), value)

    def _open_pads(self) -> dict[int, Keystream]:
        return {share: Keystream(derive_key(key, b"pads")) for share, key in self._keys.items()}

    def _pad_inputs(self, inputs: Iterable[JointInput], ring: Ring) -> Iterator[Transfer]:
        for receiver, outsider, total, compute in inputs:
            if self.position == receiver:
                yield Transfer(receiver, outsider, total[outsider])
                continue
            pad = self.draw(receiver, total[receiver].shape)
            ring.add(total[receiver], pad, out=total[receiver])
            if self.position != outsider:
                padded = ring.subtract(compute(), pad, out=pad)
                ring.add(total[outsider], padded, out=total[outsider])
                yield Transfer(receiver, outsider, padded)


def _then(steps: Steps[None], result: T) -> Steps[T]:
    yield from steps
    return result
