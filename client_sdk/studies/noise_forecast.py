"""Forecast, from a task's survey, that the noise of a study's DP-SGD will keep its model from learning."""

from __future__ import annotations

from ...algorithms.private_training.selection import select_private_training
from ...errors import ConfigError
from ...plan import Plan
from ..storage.home import SiteHome
from .entries import Proposal
from .surveys import SurveyStore


def forecast_noise(home: SiteHome, proposal: Proposal, plan: Plan) -> tuple[str, ...]:
    """Return a warning for the approval page, if one is due. No record is read."""
    survey, privacy = SurveyStore(home).read(proposal.task, proposal.code_sha256), plan.example_privacy
    if survey is None or survey.layers is None or privacy is None or not plan.trains:
        return ()
    try:
        report = survey.layers.compare_noise(select_private_training(plan, plan.rounds), max(1, proposal.num_sites))
    except ConfigError:  # the review reports it
        return ()
    if not report.is_drowned or (report.head and privacy.layers != "all"):
        return ()
    return (
        f"The study may spend its ε and learn little: among sites of this size, the noise will drown the gradients of "
        f"{survey.layers.body_size:,} weights. The researcher can add LoRA adapters or freeze most layers.",
    )
