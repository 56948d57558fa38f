"""Context passed to the code that runs inside a rank."""

from __future__ import annotations

from dataclasses import dataclass

from .heartbeat import RankHeartbeat
from .job_folder import JobFolder, LocalJob
from .membership import Generation
from .processes import RankEnv


@dataclass(frozen=True, slots=True)
class RankContext:
    """A rank's identity, job and connection to the client.

    Rank 0 reads the input model from ``folder`` and writes the result there.
    """

    env: RankEnv
    generation: Generation  # parallel layout and rank placement since the latest restart
    local: LocalJob  # job description and this machine's task entry
    folder: JobFolder
    heartbeat: RankHeartbeat
