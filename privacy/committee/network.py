"""The speed of the network between the members, as the choice of circuits and the estimates of time use it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from ...protos.link import MIN_ROUND_TRIP_SECONDS, UPLOAD_WINDOW_BYTES
from .mpc.steps import Pace

MEMBER_BYTES_PER_SECOND: Final = 40e6  # about the rate at which one core computes and encrypts a member's messages
HANDLING_SECONDS: Final = 0.002  # of a message at its sender, the relay and its receiver


@dataclass(frozen=True, slots=True)
class SiteLink:
    """A site's link to the server. A relayed message crosses two links, and so takes one round trip."""

    bytes_per_second: float = 100e6 / 8
    round_trip_seconds: float = 0.04

    @property
    def member_rate(self) -> float:
        """The bytes per second that a member can send. Flow control admits one window per round trip."""
        by_window = UPLOAD_WINDOW_BYTES / (self.round_trip_seconds + HANDLING_SECONDS)
        return min(self.bytes_per_second, MEMBER_BYTES_PER_SECOND, by_window)

    @property
    def pace(self) -> Pace:
        """The link as a job states it."""
        step_bytes = round(self.member_rate * (self.round_trip_seconds + HANDLING_SECONDS))
        return Pace(step_bytes, is_distant=self.round_trip_seconds >= MIN_ROUND_TRIP_SECONDS)


TYPICAL_LINK: Final = SiteLink()
