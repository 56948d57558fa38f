"""Whether a run can be begun: its plan and its initial model, asked when it is submitted."""

from __future__ import annotations

from pathlib import Path

from ..errors import ConfigError, FoedusError
from ..modelfile import ModelFile
from ..plan import Plan
from ..privacy.secagg.protectable import require_protectable_model
from ..privacy.secagg.small_cohorts import fit_cohort_to_masks
from ..privacy.site_privacy import with_noise
from ..privacy.site_privacy_checks import require_model_for_site_privacy
from .judging import require_coherent

MAX_COUNT = (1 << 32) - 1


def accepted_plan(plan: Plan) -> Plan:
    """The plan as it is run: with a cohort that can be masked, and the noise that its privacy asks for.

    Raises:
        ConfigError: it asks for what cannot be done.
    """
    _check_counts(plan)
    plan = fit_cohort_to_masks(plan)
    require_coherent(plan)
    return with_noise(plan)


def _check_counts(plan: Plan) -> None:
    """Refuse counts that an assignment cannot carry. ``Plan`` accepts them, so that stored plans stay readable."""
    for key in ("training.epochs", "training.steps", "training.batch_size", "secure.examples_per_weight"):
        table, name = key.split(".")
        if (count := getattr(getattr(plan, table), name) or 0) > MAX_COUNT:
            raise ConfigError(f"{key} is {count}, expected at most {MAX_COUNT}")


def require_model_for(plan: Plan, path: Path) -> None:
    """Refuse a run with this initial model.

    Raises:
        ConfigError: the file is no model, or not one for this plan, or holds what is not finite.
    """
    try:
        model = ModelFile.open(path)
        require_protectable_model(plan, model.layout)
        require_model_for_site_privacy(plan, model.layout)
        model.require_finite()
    except FoedusError as error:
        raise ConfigError(str(error).replace(str(path), "the initial model"), hint=error.hint) from None
