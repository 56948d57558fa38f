""""""

from __future__ import annotations

from dataclasses import dataclass

from .heartbeat import RankHeartbeat
from .job_folder import JobFolder, LocalJob
from .membership import Generation
from .processes import RankEnv


@dataclass(frozen=True, slots=True)
class RankContext:
    """One process among those that train together.

    Attributes:
        place: its number and where it stands.
        generation: all of them.
        local: what they are to do.
        folder: the job's on this machine; rank 0 finds the received model there and leaves the result.
        lifeline: to tell of progress and to hear of orders.
    """

    env: RankEnv
    generation: Generation
    local: LocalJob
    folder: JobFolder
    heartbeat: RankHeartbeat
