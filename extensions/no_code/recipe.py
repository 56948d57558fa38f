"""Conversion of a tabular plan and its statistics into an ordinary plan and an initial model."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from itertools import combinations_with_replacement
from typing import Any

import numpy as np

from ...algorithms.interface import Feature
from ...algorithms.registry import algorithm_for, count_trainings
from ...columns.dictionary import hash_dictionary
from ...core.configuration import validate
from ...core.extensions import TABULAR_TASK
from ...core.parameters import DICTIONARY, STATISTICS, TOTAL_EPSILON
from ...core.protections import MODES
from ...errors import ConfigError
from ...metrics.layout import MAX_CURVES, R2
from ...models.kinds import PREPROCESSING
from ...models.modelfile import Model
from ...plan import Plan
from ...privacy.accounting.renyi import epsilon
from ...privacy.evaluation import calibrate
from ...privacy.events import Event, Gaussian, PoissonSampledGaussian
from . import debiasing, network
from .budget import find_multiplier, find_total_multiplier
from .model import MAX_WIDTH, TabularModel
from .plan import TabularPlan
from .preprocessing import Classes, Numeric, Preprocessing
from .statistics import Statistics

HELD_OUT_SHARE = 0.2
FULL_BATCH = 1 << 20  # larger tables are sampled
SPARE_ROUNDS = 2  # a site that crashes while it trains is charged again, and must still finish within the target ε


def build_run(plan: TabularPlan, statistics: Statistics, query_ids: Sequence[str] = ()) -> tuple[Plan, Model]:
    """Return the plan and the initial model. Sites add the queries with ``query_ids`` to the run's ε.

    Raises:
        ConfigError: A setting is invalid, or the model is too large.
    """
    statistics = replace(statistics, preprocessing=_widen_constants(statistics))
    values, model = _build_values(plan, statistics, query_ids)
    return validate(Plan, values, f"the plan {plan.name!r}"), model


def _widen_constants(statistics: Statistics) -> Preprocessing:
    """Give the columns that look constant a scale that suits a rare code, which would otherwise be a huge input."""
    features = tuple(
        one.model_copy(update={"scale": max(one.scale, min(1.0, abs(one.centre)))})
        if isinstance(one, Numeric) and one.column in statistics.constants
        else one
        for one in statistics.preprocessing.features
    )
    return statistics.preprocessing.model_copy(update={"features": features})


def _build_values(plan: TabularPlan, statistics: Statistics, query_ids: Sequence[str]) -> tuple[dict[str, Any], Model]:
    preprocessing = statistics.preprocessing
    if preprocessing.num_inputs > MAX_WIDTH:
        raise ConfigError(
            f"the features need {preprocessing.num_inputs} inputs, at most {MAX_WIDTH} are allowed",
            hint="use fewer categorical features",
        )
    widths = (preprocessing.num_inputs, *plan.tabular.widths, preprocessing.num_outputs)
    layers = network.initialise(widths, plan.seed)
    is_debiased = plan.privacy is not None and widths[-1] == 1
    if is_debiased:
        debiasing.shrink_random_features(layers)
    if statistics.class_counts:  # the bias of a rare class would take many rounds to learn
        logits_C = np.log(statistics.class_counts)
        layers[-1][-1] = (logits_C - logits_C[0])[-widths[-1] :]
    model = TabularModel(preprocessing, layers).to_model()
    num_rows = max(1.0, (1 - HELD_OUT_SHARE) * statistics.num_rows)
    rows_per_site = math.ceil(num_rows / statistics.num_sites)
    parameters = {
        "target": plan.tabular.target,
        "features": preprocessing.feature_names,
        "widths": widths,
        "preprocessing_bytes": len(model.frozen[PREPROCESSING]),
        "rows_per_site": rows_per_site,
        STATISTICS: query_ids,
    } | ({TOTAL_EPSILON: plan.privacy.target_epsilon} if plan.privacy else {})
    if digest := hash_dictionary(preprocessing.dictionary):
        parameters[DICTIONARY] = digest
    training, optimizer, clip_norm = _choose_settings(plan, statistics, num_rows, is_debiased=is_debiased)
    training |= plan.training.model_dump(exclude_none=True)
    values = {
        **plan.model_dump(include={"name", "rounds", "seed", "protection", "secure", "algorithm"}),
        **plan.model_dump(include={"purpose", "approval_reference"}),
        "task": TABULAR_TASK,
        "privacy": None,
        "aggregator": {"name": "mean"} | plan.aggregator,
        "cohort": {"minimum": plan.cohort.get("count", statistics.num_sites)} | plan.cohort,
        "training": training | {"schedule": "linear", "schedule_span": "run", "parameters": parameters},
        "server_optimizer": plan.server_optimizer or optimizer,
        "evaluation": _plan_evaluation(plan, statistics),
    }
    if privacy := plan.privacy:
        rate, steps = min(1.0, training["batch_size"] / rows_per_site), training["steps"] * (plan.rounds + SPARE_ROUNDS)
        steps *= count_trainings(plan.algorithm)
        multiplier = find_multiplier(
            privacy,
            statistics.events,
            lambda z: PoissonSampledGaussian(noise_multiplier=z, sampling_probability=rate, steps=steps),
        )
        values["privacy"] = {
            "unit": "example",
            "clip_norm": privacy.clip_norm or clip_norm,
            "noise_multiplier": multiplier,
            "delta": privacy.delta,
        }
    return values, model


def draft_plan(plan: TabularPlan, num_sites: int) -> dict[str, Any]:
    """Return the keys of the plan for made-up statistics, to check it before any budget is spent."""
    tabular = plan.tabular
    number, *features = (Numeric(column=name, centre=0, scale=1) for name in (tabular.target, *tabular.features))
    target = Classes(column=tabular.target, labels=tabular.labels) if tabular.labels else number
    preprocessing = Preprocessing(features=tuple(features), target=target, dictionary=plan.used_dictionary)
    return _build_values(plan, Statistics(preprocessing, 1000, num_sites, (), ()), ())[0]


def _choose_settings(
    plan: TabularPlan, statistics: Statistics, num_rows: float, *, is_debiased: bool
) -> tuple[dict[str, Any], dict[str, Any], float]:
    """Return the default local training, server optimizer and clip norm.

    With one full-batch step per round, the aggregate is the gradient of the pooled data, however the sites differ. Only
    an MLP without DP gains from local steps. Ditto needs them too: no server optimizer tempers its personal steps.
    A server that only adds ciphertexts has no optimizer: such a plan takes local steps, or plain ones under DP.

    Raises:
        ConfigError: The algorithm excludes the server optimizer on which the settings for DP rely.
    """
    algorithm = algorithm_for(plan.algorithm) if plan.algorithm and plan.algorithm.name != "fedavg" else None
    own_server_step = algorithm is not None and Feature.SERVER_OPTIMIZER in algorithm.conflicts
    if algorithm and own_server_step and plan.privacy is not None and not plan.server_optimizer:
        raise ConfigError(
            f"algorithm {algorithm.name!r} cannot be combined with FedAdam, which a tabular plan uses under DP",
            hint="remove [algorithm]: each round takes one full-batch step, so there is no client drift to correct",
        )
    training = {"steps": 1, "batch_size": FULL_BATCH, "learning_rate": 1.0, "weight_decay": 1 / num_rows}
    is_encrypted = plan.protection in MODES and MODES[plan.protection].hides_model
    only_averages = own_server_step or is_encrypted
    # FedAdam has no bias correction, so its first steps overshoot. A short run has no time to undo that, or to damp the
    # oscillations of a high momentum.
    damping = math.sqrt(min(plan.rounds / 10, 1))
    adam = {"name": "fedadam", "learning_rate": 0.1 * damping, "beta1": min(0.8, max(0.5, 1 - 10 / plan.rounds))}
    if plan.privacy is None and (plan.tabular.widths or only_averages or count_trainings(plan.algorithm) > 1):
        steps = min(40, max(5, round(num_rows / 40)))  # more would overfit a small table
        local = {"steps": steps, "batch_size": 64, "learning_rate": 0.1, "max_gradient_norm": 3.0}
        optimizer = {"name": "fedavg"} if only_averages else {"name": "fedavgm", "momentum": 0.5}
        return training | local, optimizer, math.inf
    if plan.privacy is None:
        return training, adam, math.inf
    # The better the ratio of signal to noise, the further the weights may move and the less gradients are clipped.
    width = statistics.preprocessing.num_inputs + 1
    multiplier = find_total_multiplier(plan.privacy)
    signal = num_rows / (multiplier * math.sqrt(statistics.num_sites * width))
    rate = min(0.1, max(0.015, 0.0035 * math.sqrt(signal)))
    clip_norm = min(1.5, 0.4 * (signal / 100) ** 0.35) * math.sqrt(width)
    is_network = bool(plan.tabular.widths)
    if not is_network and len(plan.tabular.labels) == 2:
        clip_norm = min(clip_norm, debiasing.bound_logistic_gradient(statistics))
    if is_debiased:
        clip_norm *= debiasing.choose_clip_factor(statistics, is_network=is_network)
        if is_network and plan.tabular.labels:
            rate = min(rate, debiasing.choose_max_rate(statistics))
    if is_debiased and not plan.privacy.clip_norm:  # the decay would outweigh gradients that are clipped much more
        noise = clip_norm * multiplier * math.sqrt(statistics.num_sites)
        training["weight_decay"] = debiasing.choose_weight_decay(statistics, num_rows, noise, is_network=is_network)
    rate *= min(damping, math.sqrt(50 / plan.rounds))
    rate *= 0.3 if plan.tabular.widths else 1
    optimizer = {"name": "fedavg"} if is_encrypted else adam | {"learning_rate": rate, "beta1": 0.5}
    return training, optimizer, clip_norm


def _plan_evaluation(plan: TabularPlan, statistics: Statistics) -> dict[str, Any]:
    """Evaluate five times, or under DP only the last model, with all the ε that the statistics have left."""
    target = statistics.preprocessing.target
    metric, high = ("accuracy", 1.0) if isinstance(target, Classes) else ("mae", 4 * target.scale)
    evaluation: dict[str, Any] = {"metric": metric, "protection": "none" if plan.protection == "none" else "masks"}
    num_classes = len(target.labels) if isinstance(target, Classes) else 0
    if plan.privacy is None:
        if not num_classes and plan.protection != "none":
            evaluation["metrics"] = [R2]
        if num_classes and plan.protection != "none":
            evaluation["metrics"] = ["f1", "auc", "ece"] if num_classes <= MAX_CURVES else ["f1"]
        return evaluation | {"every": math.ceil(plan.rounds / 5)}
    multiplier = find_multiplier(plan.privacy, statistics.events, lambda z: Gaussian(noise_multiplier=z))
    bounds = {metric: (0.0, high)}
    if num_classes:
        bounds["auc" if num_classes <= MAX_CURVES else "f1"] = (0.0, 1.0)
    else:
        bounds[R2] = (-1.0, 1.0)
    privacy = {"bounds": bounds, "noise_multiplier": multiplier, "delta": plan.privacy.delta}
    return evaluation | {"every": plan.rounds, "privacy": privacy}


def compute_total_epsilon(plan: Plan, statistics: Statistics, num_sites: int = 1) -> float:
    """Return the ε of a finished private run with its statistics, for a person with a record at ``num_sites`` sites.

    For one site it equals that of the ledgers. The sites share the noise of the statistics, so there a person's
    sensitivities add up. Training and evaluation have each site's own noise, and compose.
    """
    privacy, training = plan.example_privacy, plan.training
    assert privacy is not None  # noqa: S101  (callers ask for private plans only)
    rate = min(1.0, training.batch_size / training.parameters["rows_per_site"])
    steps = PoissonSampledGaussian(
        noise_multiplier=privacy.noise_multiplier or 0.0,
        sampling_probability=rate,
        steps=(training.steps or 0) * plan.rounds * count_trainings(plan.algorithm),
    )
    shared = [
        replace(one, l2_sensitivity=num_sites * one.l2_sensitivity, l1_sensitivity=num_sites * one.l1_sensitivity)
        for one in statistics.events
    ]
    local: list[Event] = [steps, calibrate(plan.evaluation, plan.rounds)]
    roles = combinations_with_replacement(local, num_sites)
    return max(epsilon((*shared, *own), privacy.delta) for own in roles)


def describe_privacy(plan: Plan, statistics: Statistics) -> str:
    """State the ε of a private run once it has finished."""
    privacy = plan.example_privacy
    assert privacy is not None  # noqa: S101  (callers ask for private plans only)
    alone, total = epsilon(statistics.events, privacy.delta), compute_total_epsilon(plan, statistics)
    return (
        f"statistics, training and evaluation together cost each record ε = {total:.4g} at δ = {privacy.delta:g} "
        f"(the statistics alone: ε = {alone:.3g}); a record is a person if the site's table names one, otherwise a "
        f"row; a person with a record at two sites has ε = {compute_total_epsilon(plan, statistics, 2):.4g}"
    )
