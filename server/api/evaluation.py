"""The plan of a run that only evaluates a model file, or the model of an earlier run."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

from ...columns.dictionary import hash_dictionary
from ...core import extensions
from ...core.extensions import TABULAR_TASK
from ...core.parameters import DICTIONARY, STATISTICS, TOTAL_EPSILON
from ...core.protections import MODES, RETIRED_MODES
from ...errors import ConfigError
from ...models.modelfile import ModelFile
from ...plan import MIN_MASKED_SITES
from .results import RunSummary

MAX_NAME_LENGTH = 63


def names_run(source: object) -> bool:
    """Return whether a model is given as a run's name, id or id prefix. A file of that name takes precedence."""
    if not isinstance(source, str) or source.endswith(".safetensors"):
        return False
    return re.fullmatch("[a-z0-9][a-z0-9._-]{0,62}", source) is not None and not Path(source).exists()


def inherit_settings(run: RunSummary, task: str | None) -> dict[str, Any]:
    """Return the keys of a run's plan with which its model is evaluated again.

    Raises:
        ConfigError: The server must not see the run's model.
    """
    plan = run.plan
    if (MODES | RETIRED_MODES)[plan["protection"]].hides_model:
        raise ConfigError(
            f"the model of run {run.id} is encrypted, and evaluating it would reveal it to the server",
            hint=f"to accept that, evaluate the file from 'foedus run fetch {run.id}'",
        )
    evaluation = {key: value for key, value in plan["evaluation"].items() if key not in ("every", "first", "target")}
    # The statistics of a tabular run were paid for by that run, and perhaps by other sites.
    given = plan["training"].get("parameters", {})
    parameters = {key: value for key, value in given.items() if key not in (STATISTICS, TOTAL_EPSILON)}
    return {
        "task": task or plan["task"],
        "seed": plan["seed"],
        "training": {"batch_size": plan["training"]["batch_size"], "parameters": parameters},
        "evaluation": evaluation,
    }


def read_settings(model: Path, task: str | None) -> dict[str, Any]:
    """Return the keys for a model that comes from no run, or raise ConfigError. A tabular model names its columns."""
    if task is None:
        raise ConfigError("the task that evaluates the model is missing", hint="pass --task with its name at the sites")
    if task != TABULAR_TASK:
        return {"task": task}
    packed = ModelFile.open(model).read()
    unpacked = extensions.no_code.TabularModel.from_model(packed)
    preprocessing = unpacked.preprocessing
    parameters = {
        "target": preprocessing.target.column,
        "features": preprocessing.feature_names,
        "widths": [preprocessing.num_inputs, *(layer.shape[1] for layer in unpacked.layers)],
        "preprocessing_bytes": packed.layout.tensors[-1].shape[0],
    }
    if digest := hash_dictionary(preprocessing.dictionary):
        parameters[DICTIONARY] = digest
    return {"task": task, "training": {"parameters": parameters}}


def build_plan(
    settings: Mapping[str, Any],
    sites: Collection[str],
    changes: Mapping[str, Any],
    warn: Callable[[str], None],
) -> dict[str, Any]:
    """Return the plan for ``settings`` among ``sites``, or all sites. ``changes`` are keys of ``[evaluation]``."""
    evaluation = dict(settings.get("evaluation", {}))
    if changes.get("metric", evaluation.get("metric")) != evaluation.get("metric"):
        evaluation.pop("goal", None)
    is_too_small = 0 < len(sites) < MIN_MASKED_SITES
    if is_too_small and evaluation.get("protection") == "masks" and "protection" not in changes:
        warn(f"the earlier run masked its metrics, which needs {MIN_MASKED_SITES} sites; these are not masked")
        evaluation["protection"] = "none"
    evaluation |= changes
    if "metrics" not in changes and (evaluation.get("protection") != "masks" or evaluation.get("privacy")):
        evaluation.pop("metrics", None)  # only exact, masked evaluation selects metrics by this key
    name = f"evaluate-{settings['task']}"[:MAX_NAME_LENGTH]
    return {**settings, "name": name, "rounds": 0, "cohort": {"sites": list(sites)}, "evaluation": evaluation}
