"""Notices about personalised runs: what their metrics describe, and what their global model lacks."""

from __future__ import annotations

from collections.abc import Iterator

from ...algorithms.personalised import find_personal
from ...core.notice import Notice
from ...errors import ConfigError
from ...plan import Plan


def describe_personalisation(plan: Plan) -> Iterator[Notice]:
    """Yield the notices of a plan whose algorithm gives each site a personal model."""
    try:
        algorithm = find_personal(plan.algorithm)
    except ConfigError:  # a stored run must remain visible after its plugin was removed
        return
    if algorithm is None:
        return
    beside = ', and those that begin with "global/" the global model' if algorithm.evaluate_global else ""
    text = (
        f"Evaluation metrics describe each site's personal model{beside}. Personal weights stay at the sites, which "
        "export them with 'foedus site model --personal'."
    )
    yield Notice("personal_models", text, "info")
    if not algorithm.trains_global_model:
        text = (
            f"The global model is incomplete: under {algorithm.name!r}, its personal tensors are never trained. It "
            "needs a site's personal weights, and its own metrics do not show what FedAvg would reach."
        )
        yield Notice("global_model_incomplete", text, "info")
    if plan.example_privacy is not None and algorithm.trainings > 1:
        text = (
            "Both the global and the personal model are trained with DP-SGD, so each round is charged twice: a target "
            "ε needs more noise than under FedAvg, and a fixed noise multiplier gives a larger ε."
        )
        yield Notice("personal_dp_sgd", text, "info")
    is_noised = plan.site_privacy or plan.secure.noise != "none" or plan.evaluation.privacy
    if is_noised and plan.example_privacy is None and plan.evaluation.every:
        text = (
            "Personal weights are trained without noise, so their metrics can reveal training records, and no ε covers "
            'that. Use DP-SGD (privacy.unit = "example"), or set evaluation.every = 0.'
        )
        yield Notice("personal_metrics_not_private", text)
    if plan.aggregator.name != "mean":
        text = (
            f"A site's personal weights advance only in rounds in which {plan.aggregator.name!r} counts its update, so "
            "a site that is often excluded gets a poorly trained personal model."
        )
        yield Notice("personal_exclusion", text, "info")
