"""``resolve``: the one answer to what a plan does. Submission, checks, previews and simulations all ask it."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass, replace

from ..algorithms.compression.uploads import shrink_layout
from ..algorithms.personalised import add_global_metrics
from ..core.configuration import validate_json
from ..core.conflict import raise_conflicts
from ..core.notice import Notice
from ..errors import ConfigError
from ..models.layout import Layout
from ..plan import Plan, drop_derived_limits
from ..privacy.committee.planning import validate_committee_model
from ..privacy.mechanisms.central_dp import calibrate_plan
from .defences import fit_defaults_to_sites
from .effects import check_protective_keys, list_stated_keys, record_stated_defaults, warn_of_other_keys
from .fitting import Fitting, count_robust_inputs
from .layers import add_head_schedule, plan_head_schedule
from .notices.committee import check_exposure
from .notices.compression import check_savings
from .notices.robustness import check_discarded_updates
from .notices.sources import list_plan_notices
from .outline import NOMINAL_LAYOUT, RoundOutline, count_sites_needed, make_flat_layout, outline_round
from .privacy_statement import describe_planned_privacy
from .scaling import add_measured_columns
from .schedule import choose_evaluation_shares, fit_schedule_to_model
from .tuning import check_hand_tuning, choose_steps
from .validation import check_counts, check_goal, find_conflicts, validate_layout


@dataclass(frozen=True, slots=True)
class RunSpec:
    """What a plan does in a federation. Sites never trust a server's ``RunSpec``: they enforce their own policies.

    Attributes:
        plan: The plan that a run stores: fitted to the federation, with its DP noise calibrated.
        num_sites: Number of sites that the plan admits, or 0 if unknown.
        recorded_notices: The notices that the stored plan alone does not imply, so that a run must record them.
        outline: A round with all sites connected, or None if their number is unknown or there is an obstacle.
        obstacle: Why no round can finish among these sites, even with the profile "open". A server accepts such a
            plan and waits for more sites.
    """

    plan: Plan
    num_sites: int
    recorded_notices: tuple[Notice, ...]
    outline: RoundOutline | None = None
    obstacle: ConfigError | None = None

    @property
    def notices(self) -> tuple[Notice, ...]:
        """All statements and warnings, as a run shows them after submission."""
        return (*list_plan_notices(self.plan), *self.recorded_notices)

    @property
    def privacy(self) -> str:
        """The privacy statement before the first round, or "" without differential privacy."""
        return describe_planned_privacy(self.plan.model_dump(mode="json"))

    def require_round(self) -> RoundOutline:
        """Return the outline of a round, among the fewest sites if their number is unknown.

        Raises:
            ConfigError: No round can finish.
        """
        if self.obstacle is not None:
            raise self.obstacle
        return self.outline or outline_round(self.plan, count_sites_needed(self.plan), NOMINAL_LAYOUT)


def resolve(
    plan: Plan,
    num_sites: int = 0,
    layout: Layout | None = None,
    *,
    stated: Collection[str] = (),
    running: bool = False,
    calibrate: bool = True,
) -> RunSpec:
    """Fit a plan to a federation and a model, check it, and state what it does.

    Args:
        plan: The plan as its author wrote it. A plan that was resolved before resolves to itself.
        num_sites: Number of sites that train and that the plan admits, or 0 if unknown.
        layout: The model's layout, if known.
        stated: For a plan that arrived in serialised form, the result of ``effects.list_stated_keys`` before that.
        running: The plan belongs to a run that has started. Its keys were checked at submission, and it keeps its
            evaluation budget and the layers that train.
        calibrate: Calibrate central DP's noise to its target ε, which can take seconds.

    Raises:
        ConfigError: The plan cannot be run. The message lists every conflict, and ``rules`` identifies them.
    """
    if plan.retired:
        raise ConfigError(f"the study cannot run, because {plan.retired}", hint="submit a new plan")
    raise_conflicts(check_counts(plan))
    plan = drop_derived_limits(plan)
    stated = list_stated_keys(plan).union(stated)
    if not plan.trains:  # fitting resets them, with one notice for all
        stated = frozenset(key for key in stated if not key.startswith("training."))
    if layout is not None:
        plan = add_measured_columns(plan, layout)
    num_sites = len(plan.cohort.sites) or num_sites
    had_masks = plan.mode.hides_updates
    plan, few_sites = fit_defaults_to_sites(plan, num_sites)
    if had_masks and not plan.mode.hides_updates:  # these limits were derived
        stated = frozenset(key for key in stated if not key.startswith("secure."))
    fitting = Fitting(_transmit(plan), num_sites, stated)
    fitting.run()
    conflicts = find_conflicts(fitting.plan)
    if fitting.conflicts:  # they explain why the quorum could not be fitted
        conflicts = [*fitting.conflicts, *(each for each in conflicts if each.rule != "aggregator/quorum")]
    if not running:
        conflicts += [*check_protective_keys(fitting.plan, stated), *check_goal(fitting.plan)]
    raise_conflicts(conflicts)
    fitted = record_stated_defaults(add_global_metrics(fitting.plan), stated)
    if not running:
        fitted = choose_evaluation_shares(fitted)
    if layout is not None:
        size_only = layout == make_flat_layout(layout.num_trainable)
        validate_layout(fitted, layout, size_only=size_only)
        head_schedule = None
        if not running and not size_only:
            head_schedule = plan_head_schedule(fitted, layout)
        if not running and head_schedule is None:  # otherwise the run may train only the head
            validate_committee_model(fitted, shrink_layout(layout, fitted.upload_compression))
        fitted = fit_schedule_to_model(fitted, layout)
        fitted = fitted if size_only else choose_steps(fitted, layout)
        fitted = add_head_schedule(fitted, head_schedule)
    if calibrate:
        fitted = calibrate_plan(fitted)
    notices = (
        *few_sites,
        *fitting.notices,
        *warn_of_other_keys(fitted, stated),
        *_check_tolerance(fitted, num_sites),
        *check_hand_tuning(fitted),
        *check_discarded_updates(fitted, num_sites),
        *check_exposure(fitted, num_sites),
        *(check_savings(fitted, layout) if layout else ()),
    )
    spec = RunSpec(fitted, num_sites, notices)
    if not num_sites:
        return spec
    try:
        return replace(spec, outline=outline_round(fitted, num_sites, layout or NOMINAL_LAYOUT))
    except ConfigError as error:
        # A plain run says whom it waits for. Under secure aggregation, more sites may not be enough.
        if fitted.mode.hides_updates:
            text = f"With the sites enrolled at submission, no round can finish: {error}. See 'foedus plan check'."
            notices += (Notice("plan_blocked", text),)
        return replace(spec, recorded_notices=notices, obstacle=error)


def fit_plan(plan: Plan, num_sites: int = 0) -> Plan:
    """Return the plan of ``resolve``, without calibrating its noise."""
    return resolve(plan, num_sites, calibrate=False).plan


def _check_tolerance(plan: Plan, num_sites: int) -> Iterator[Notice]:
    """Warn if a stated quorum or a small federation leaves a rule without ``f`` too few updates to be robust."""
    if not plan.mode.hides_updates and plan.fewest_updates < (needed := count_robust_inputs(plan)):
        fewest = f"{plan.fewest_updates} update{'' if plan.fewest_updates == 1 else 's'}"
        fix = f"the plan has only {num_sites}" if 0 < num_sites < needed else f"set cohort.quorum to {needed} or more"
        text = (
            f"A round may finish with {fewest}, among which {plan.aggregator.name} tolerates no Byzantine site. "
            f"Tolerating one takes {needed} sites: {fix}."
        )
        yield Notice("rule_not_robust", text)


def _transmit(plan: Plan) -> Plan:
    """Return the plan as the server receives it. Serialisation turns some derived defaults into stated values."""
    return validate_json(Plan, plan.model_dump_json(exclude={"model"}), "the plan")
