"""The stored state that a round needs under DP: noise keys for central DP, and accounts for distributed DP."""

from __future__ import annotations

import hmac
import json
from collections.abc import Mapping

from ...privacy.accounting.run_account import compose_round, read_account
from ...privacy.events import Event
from ...privacy.guarantee import DELTA
from ...privacy.mechanisms.gaussian import fresh_secret
from ...privacy.secagg.client.dp_events import make_site_event
from ...privacy.secagg.parameters.descriptor import Mode, Noise, SessionDescriptor
from ...protos.messages import Phase
from ..federation import Federation
from ..model_update.central_dp import CentralDpRound
from ..storage.noise import count_uncharged_losses, load_accounts, load_noise_secrets
from ..storage.records import NoisedRelease, Round, Run, Verdict


def new_noise_secret(run: Run) -> bytes | None:
    """Draw the noise seed for a closing round, or return None without central DP."""
    return fresh_secret() if run.plan.site_privacy else None


def load_central_dp_round(fed: Federation, run: Run, round: Round) -> CentralDpRound | None:
    """Load the DP parameters of a closed round, or return None without central DP."""
    privacy, store = run.plan.site_privacy, fed.rounds.store
    if privacy is None:
        return None
    before = fed.rounds.find(run.id, round.number - 1)
    clip_norm = (before and before.next_clip_norm) or privacy.clip_norm
    # A finished run has deleted the seeds of its tree, so an extension starts a new tree and is charged for it.
    offset = run.extended_after if privacy.mechanism == "tree" else 0
    keys, parts = load_noise_secrets(store, run.id), fed.participations.in_phase(run.id, round.number, Phase.TRAIN)
    updates = {part.site: part.sha256 for part in parts if part.verdict is Verdict.ACCEPTED}
    keys[round.number] = derive_noise_key(keys[round.number], round.base_sha256, updates)
    return CentralDpRound(
        run.plan.model_copy(update={"rounds": run.plan.rounds - offset}),
        privacy,
        round.number,
        clip_norm,
        keys,
        tuple(load_accounts(store, run.id)),
        offset,
    )


def derive_noise_key(seed: bytes, base_sha256: str, updates: Mapping[str, str | None]) -> bytes:
    """Bind a stored seed to a round's model and to its updates' digests, by site.

    The same noise on two different sums would cancel in their difference. With this key, a seed from a backup gives
    either the same model again or independent noise.
    """
    inputs = json.dumps(["foedus/central-dp/noise", base_sha256, dict(updates)], sort_keys=True)
    return hmac.digest(seed, inputs.encode(), "sha256")


def find_secagg_event(session: SessionDescriptor) -> Event | None:
    """Return a session's site-level DP event, or None without noise or for a stored session of a retired mode."""
    if session.noise is Noise.NONE or session.mode is not Mode.MASKS:
        return None
    return make_site_event(session)


def account_secagg_release(fed: Federation, session: SessionDescriptor) -> NoisedRelease | None:
    """Account for a sum that may have been unmasked, or return None without distributed DP."""
    if (event := find_secagg_event(session)) is None:
        return None
    before = map(read_account, load_accounts(fed.rounds.store, session.run))
    events = (event,) * (1 + count_uncharged_losses(fed.rounds.store, session.run))
    return NoisedRelease(compose_round(before, events, DELTA).to_json())
