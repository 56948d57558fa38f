"""Assignments for sites of 0.2.0 or earlier, which do not know ``training.stated_defaults``."""

from __future__ import annotations

from ...plan import LocalTraining, Protection
from ...protos.levels import Level
from ..federation import Federation
from ..notices import record_notice
from ..storage.records import Notice, Run

OMITTED_DEFAULTS = "secagg_defaults_omitted"  # code of the notice after which assignments lack stated_defaults


def omit_defaults_for_older_sites(fed: Federation, run: Run, number: int, protection: Protection) -> None:
    """Leave ``training.stated_defaults`` out from round ``number`` on, if a site's digest would not cover it.

    Secure aggregation needs equal digests. Such a site cannot load a ported trainer, the only task that reads the key.
    """
    if protection == "none" or not run.plan.training.stated_defaults or fed.runs.has_notice(run.id, OMITTED_DEFAULTS):
        return
    sessions = filter(None, map(fed.sessions.get, fed.sessions.list_offering(run.plan.task)))
    if older := [live.site for live in sessions if live.level < Level.V0_3]:
        keys = ", ".join(f"training.{key}" for key in run.plan.training.stated_defaults)
        text = (
            f"because {', '.join(older)} runs an older foedus, a task from from_trainer or from_lightning would keep "
            f"its own value of {keys}. Other tasks follow the plan"
        )
        record_notice(fed, run.id, Notice(OMITTED_DEFAULTS, text, "info"), number)


def choose_training(fed: Federation, run: Run) -> LocalTraining:
    """Return the training settings of a run's assignments."""
    training = run.plan.training
    if training.stated_defaults and fed.runs.has_notice(run.id, OMITTED_DEFAULTS):
        return training.model_copy(update={"stated_defaults": ()})
    return training
