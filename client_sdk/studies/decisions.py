"""Approve, decline or withdraw from a study. A running site notices the decision within a second.

Each function takes a study's full ID and returns the recorded decision. It raises ``NotFound`` for an unknown study,
and ``ConfigError`` if the decision is not possible.
"""

from __future__ import annotations

import getpass
import math
import os
import time

from ...errors import ConfigError, NotFound
from ...planning.consents import NO_DP
from ...protos.bounds import printable
from ..policy.code_approval import load_policy
from ..storage.columns import ColumnStore
from ..storage.data_samples import SampleStore
from ..storage.home import SiteHome
from .entries import Decision, Verdict
from .overview import Study, find_study, list_studies
from .record import StudyRecord
from .server_seat import SERVER_SEAT

MIN_DIGEST_LENGTH = 16  # hexadecimal digits


def approve_study(
    home: SiteHome,
    id: str,
    sha256: str,
    epsilon: float | None = None,
    *,
    accept_exposure: bool = False,
    accept_columns: bool = False,
) -> Decision:
    """Approve the version of a study that the administrator has seen. A later approval replaces this one.

    Args:
        sha256: ``Study.sha256`` as it was shown, or at least its first 16 digits.
        epsilon: The ε that the study may spend, apart from exact metrics. The default is ``Study.noisy_epsilon``.
        accept_exposure: Consent to ``Study.exposures``. A study that has any cannot be approved without it.
        accept_columns: Accept columns that differed grossly from the model's scale in the latest comparison.
    """
    study = find_study(list_studies(home), id)
    if study.retired:
        raise ConfigError(study.retired, hint="the researcher must submit a new study")
    if not study.sha256:
        raise ConfigError(f"study {study.id} cannot be approved, because the site has no readable plan for it")
    if len(sha256) < MIN_DIGEST_LENGTH or not study.sha256.startswith(sha256.lower()):
        raise _make_changed_error(study.id, sha256)
    policy = load_policy(home, keep_copies=False)
    if study.exposures and not accept_exposure:
        raise ConfigError(
            f"study {study.id} needs your explicit consent. {' '.join(study.exposures.values())}",
            hint="to accept that for this study, add --accept-exposure",
        )
    share = choose_epsilon(study, epsilon)
    relies_on_noise = study.exposures.keys() - {SERVER_SEAT, NO_DP}
    if relies_on_noise and not policy.derive_requirements(study.task).trusts_own_noise(share or math.inf):
        raise ConfigError(
            f"study {study.id} exposes the site's update at ε = {share or math.inf:.3g}, which exceeds dp_sgd_epsilon",
            hint="approve less with --epsilon, or raise that key under [secure] and [committee] in policy.toml",
        )
    ColumnStore(home, study.id).approve(accept=accept_columns)
    SampleStore(home, study.id).clear()
    return _decide(home, study.id, "approved", study.sha256, share, exposures=" ".join(study.exposures))


def choose_epsilon(study: Study, epsilon: float | None) -> float | None:
    """Return the limit that an approval with this ``epsilon`` sets, or None if it sets none."""
    if epsilon is not None and not 0 < epsilon < math.inf:
        raise ConfigError(f"the study's ε is {epsilon}, expected a positive number")
    if epsilon is not None and (study.noisy_epsilon == math.inf or not study.dataset):
        cause = "sends results without differential privacy" if study.dataset else "is not charged to a dataset"
        raise ConfigError(f"study {study.id} {cause}, so no ε can limit it", hint="approve it without one, or decline")
    if epsilon is None and study.needs_epsilon:
        raise ConfigError(
            f"the ε of study {study.id} cannot be known before the data are read",
            hint=f"set its share of the budget of {study.max_epsilon:g} with --epsilon",
        )
    share = epsilon or study.noisy_epsilon
    return share if study.dataset and share != math.inf else None


def decline_study(home: SiteHome, id: str, reason: str = "") -> Decision:
    """Refuse all further work for a study. The ``reason`` is sent to the server."""
    return _decide(home, id, "declined", reason=reason)


def withdraw_study(home: SiteHome, id: str, reason: str = "") -> Decision:
    """Like ``decline_study``, for a study that the site has taken part in. What was sent cannot be recalled."""
    return _decide(home, id, "withdrawn", reason=reason)


def _decide(
    home: SiteHome,
    id: str,
    verdict: Verdict,
    sha256: str = "",
    epsilon: float | None = None,
    reason: str = "",
    exposures: str = "",
) -> Decision:
    record = StudyRecord(home)
    with record.read() as histories:
        subject = histories.by_id[id].subject if id in histories.by_id else None
        if subject is None:
            raise NotFound(f"the record has no study {id!r}", hint="'foedus site studies' lists them")
        if sha256 not in ("", subject.sha256):
            raise _make_changed_error(id, sha256)
        decision = Decision(
            study=id,
            verdict=verdict,
            version=subject.version,
            sha256=subject.sha256,
            unix_seconds=time.time(),
            epsilon=epsilon,
            reason=printable(reason),
            user=find_user(),
            exposures=exposures,
        )
        record.append(decision)
    return decision


def _make_changed_error(id: str, sha256: str) -> ConfigError:
    return ConfigError(
        f"study {id} does not have the digest {sha256!r:.70}; it may have changed since it was shown",
        hint=f"review it again with 'foedus site studies show {id}', and give {MIN_DIGEST_LENGTH} or more digits",
    )


def find_user() -> str:
    """Return the name of the account that decides."""
    try:
        return getpass.getuser()
    except (OSError, KeyError):  # a container's user may have no name
        return f"uid {os.getuid()}"
