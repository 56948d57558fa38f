"""Check that a failed run can be resumed. Earlier versions deleted a run's noise seeds when it failed."""

from __future__ import annotations

from ...errors import RunStateError
from ...privacy.mechanisms.central_dp import noise_needed_after
from ..federation import Federation
from ..storage.noise import load_noise_secrets
from ..storage.records import RoundState, Run, RunState


def require_noise_seeds(fed: Federation, run: Run) -> None:
    """Raise RunStateError if a failed run under central DP lacks a seed that its next model depends on."""
    privacy, last = run.plan.site_privacy, fed.rounds.last(run.id)
    if run.state is not RunState.FAILED or privacy is None or last is None:
        return
    committed, _ = fed.rounds.last_model(run.id) or (0, "")
    needs_seed = last.state is RoundState.CLOSED or (
        committed > run.extended_after and noise_needed_after(privacy, committed)
    )
    if needs_seed and not load_noise_secrets(fed.runs.store, run.id):
        raise RunStateError(
            f"run {run.id} cannot be resumed: it failed under an earlier version of foedus, which deleted the seeds "
            "of its differential privacy noise",
            hint=f"submit a new run with the model from 'foedus run fetch {run.id}'; the ε of the two runs adds up",
        )
