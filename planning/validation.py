"""The reasons why a fitted plan, or its model, cannot run."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from ..aggregators.registry import aggregator_for
from ..algorithms.compression.uploads import shrink_layout
from ..algorithms.compression.validation import list_compression_conflicts
from ..algorithms.extras import list_uploads
from ..algorithms.registry import algorithm_for
from ..algorithms.validation import list_algorithm_conflicts, validate_algorithm_model
from ..core import extensions
from ..core.conflict import Conflict, raise_conflicts
from ..core.metric_direction import infer_goal
from ..errors import ConfigError, FoedusError, TooFewUpdates
from ..models.layout import Layout
from ..models.modelfile import ModelFile
from ..plan import AGREEMENT, MIN_MASKED_SITES, Plan
from ..privacy.committee.planning import list_committee_conflicts
from ..privacy.mechanisms.adaptive_clipping import sum_multiplier
from ..privacy.mechanisms.central_dp import list_central_dp_conflicts, validate_central_dp_model
from ..privacy.secagg.parameters.descriptor import MAX_SITES
from ..privacy.secagg.planning.validation import list_secagg_conflicts, validate_secagg_model
from ..protos.bounds import MAX_EXTRAS_BYTES
from .byzantine import add_default_f
from .capabilities import list_unsupported
from .gossip_choice import choose_gossip
from .optimizer_state import list_optimizer_state_conflicts
from .rule_choice import choose_rule, find_agreement_obstacle
from .scaling import list_scaling_conflicts
from .shared_noise import list_shared_noise_conflicts
from .staleness import tabulate_staleness_weights
from .tuning import list_tuning_conflicts

MAX_COUNT = (1 << 32) - 1  # counts are sent to the sites as uint32

Check = Callable[[Plan], Iterable[Conflict]]


def validate_plan(plan: Plan) -> None:
    """Check that a plan's coordinator, aggregation rule, cohort size and privacy settings are compatible.

    The plan is taken as it is. ``resolver.resolve`` first fits it to the federation, as submission does.

    Args:
        plan: The plan to check.

    Raises:
        ConfigError: The plan cannot be run. The message names every setting to change.
    """
    plan = add_default_f(choose_gossip(plan))
    raise_conflicts(find_conflicts(choose_rule(plan).plan))


def find_conflicts(plan: Plan) -> list[Conflict]:
    """Return the conflicts between a plan's settings or, if there are none, the limits that its numbers miss."""
    # The conflicts of an automatic algorithm would only repeat these.
    if conflicts := [*_check_automatic_settings(plan)] or [*list_tuning_conflicts(plan)]:
        return conflicts
    combinations: dict[str, Check] = {
        "aggregator/options": list_unsupported,
        "algorithm/options": list_algorithm_conflicts,
        "aggregator/reference": _check_reference,
        "aggregator/agreement": _check_agreement,
        "compression/options": list_compression_conflicts,
        "dp-sgd/adaptive-clipping": _check_adaptive_clipping,
        "shared-noise": list_shared_noise_conflicts,
        "optimizer-state": list_optimizer_state_conflicts,
        "central-dp": list_central_dp_conflicts,
        "split-learning": _check_split,
        "scaling": list_scaling_conflicts,
        "trial": _check_trial,
    }
    return _run_checks(plan, combinations) or _run_checks(plan, {"limits": _check_limits})


def _check_trial(plan: Plan) -> Iterable[Conflict]:
    if plan.trial and not plan.suits_trial:
        text = "a trial run needs a plan that trains with DP-SGD in synchronous rounds"
        yield Conflict("trial", text, "simulate this plan, and ask the sites for their objections with --dry-run")


def _run_checks(plan: Plan, checks: dict[str, Check]) -> list[Conflict]:
    """Run all checks. A check's key identifies the error that it raises, for example for an unknown name."""
    conflicts: dict[str, Conflict] = {}
    for rule, check in checks.items():
        try:
            for conflict in check(plan):
                conflicts.setdefault(conflict.text, conflict)
        except ConfigError as error:
            conflicts.setdefault(str(error), Conflict(rule, str(error), error.hint))
    return list(conflicts.values())


def check_counts(plan: Plan) -> Iterator[Conflict]:
    """Refuse counts that the wire format cannot carry. ``Plan`` accepts them, so that stored plans stay readable."""
    for key in ("epochs", "steps", "batch_size"):
        if (count := getattr(plan.training, key) or 0) > MAX_COUNT:
            yield Conflict("limits/count", f"training.{key} is {count}, expected at most {MAX_COUNT}")
    if plan.mode.hides_updates and (needed := plan.cohort.sites_needed) > MAX_SITES:
        text = f"the cohort needs {needed} sites, but secure aggregation supports at most {MAX_SITES}"
        yield Conflict("limits/sites", text)


def check_goal(plan: Plan) -> Iterator[Conflict]:
    """Refuse a metric of unknown direction, with which the worst model could be kept as the best."""
    evaluation = plan.evaluation
    if plan.trains and evaluation.every and not (evaluation.goal or infer_goal(evaluation.metric)):
        text = f"the name of the metric {evaluation.metric!r} does not say whether lower or higher is better"
        yield Conflict("evaluation/goal", text, 'set evaluation.goal = "min" or "max"')


def validate_layout(plan: Plan, layout: Layout, *, size_only: bool = False) -> None:
    """Raise ConfigError unless the plan can aggregate a model with this layout or, with ``size_only``, of its size."""
    if plan.mode.uses_session:
        validate_secagg_model(plan, shrink_layout(layout, plan.upload_compression))
    validate_central_dp_model(plan, layout)
    validate_algorithm_model(plan, layout, size_only=size_only)
    if plan.gossip is not None and not size_only:
        _validate_gossip_extras(plan, layout)


def _validate_gossip_extras(plan: Plan, layout: Layout) -> None:
    size = sum(extra.size for extra in list_uploads(plan.algorithm, layout))
    limit = MAX_EXTRAS_BYTES * 3 // 16  # float32 in Base64
    if size > limit:
        raise ConfigError(
            f'privacy.tune = "auto" measures {size} statistics of this model, but gossip carries at most {limit}',
            hint='set coordinator = "synchronous"',
        )


def validate_initial_model(plan: Plan, path: Path) -> None:
    """Raise ConfigError unless the file holds a model that suits the plan and has only finite values."""
    try:
        model = ModelFile.open(path)
        validate_layout(plan, model.layout)
        model.require_finite()
    except FoedusError as error:
        raise ConfigError(str(error).replace(str(path), "the initial model"), hint=error.hint) from None


def _check_automatic_settings(plan: Plan) -> Iterator[Conflict]:
    """Refuse the default training settings where the server cannot choose them."""
    if not (plan.is_tuned or plan.has_auto_schedule):
        return
    by_hand = 'state rounds and [training], and set privacy = "none"'
    if plan.split is not None:
        yield Conflict("automatic/split", "split learning has no automatic training settings and no DP-SGD", by_hand)
    elif plan.mode.hides_model:
        text = f"automatic training settings need statistics that the server can read, but {plan.mode.nature}"
        hint = f'set protection = "auto", or {by_hand} (for DP-SGD, a [privacy] table with unit = "example")'
        yield Conflict("automatic/encrypted", text, hint)


def _check_reference(plan: Plan) -> Iterator[Conflict]:
    settings, reference = plan.aggregator, aggregator_for(plan.aggregator).rule.reference
    if (reference == "required") != (settings.reference is not None):
        verb = "needs" if settings.reference is None else "does not use"
        hint = "remove aggregator.reference"
        if settings.reference is None:
            hint = "set aggregator.reference to the trusted site whose update the others are compared with"
        yield Conflict("aggregator/reference", f"aggregator {settings.name!r} {verb} a reference site", hint)
    algorithm = algorithm_for(plan.algorithm)
    if algorithm and algorithm.has_server_half() and reference != "none":
        yield Conflict(
            "server-half/rule-state",
            f"algorithm {algorithm.name!r} cannot be combined with aggregator {settings.name!r}: the rule "
            "compares updates with a reference or with earlier rounds, which the algorithm's server half does not keep",
            'set aggregator = { name = "robust" }',
        )


def _check_agreement(plan: Plan) -> Iterator[Conflict]:
    if plan.aggregator.name != AGREEMENT:
        return
    obstacle = find_agreement_obstacle(plan)
    if obstacle:
        yield Conflict("aggregator/agreement", f"aggregator {AGREEMENT!r} {obstacle}", 'set aggregator.name = "robust"')


def _check_adaptive_clipping(plan: Plan) -> Iterable[Conflict]:
    """Raise ConfigError if DP-SGD's batches are too small for adaptive clipping, so that every site would fail."""
    privacy = plan.example_privacy
    if privacy is not None and privacy.clipping == "adaptive" and privacy.noise_multiplier is not None:
        sum_multiplier(privacy.noise_multiplier, plan.training.batch_size)
    return ()


def _check_limits(plan: Plan) -> Iterator[Conflict]:
    """Check the numbers of a plan whose settings can be combined. They mean nothing otherwise."""
    conflicts = list(_check_buffer(plan))
    if plan.protection == "committee":
        conflicts += list_committee_conflicts(plan)
    elif plan.mode.uses_session:
        conflicts += list_secagg_conflicts(plan)
    elif plan.mode.hides_model:
        conflicts += _check_encrypted_sum(plan)
    yield from conflicts
    if conflicts or plan.protection == "committee":
        return
    fewest = plan.fewest_updates - (plan.aggregator.reference is not None)
    try:
        aggregator_for(plan.aggregator).require(fewest)
    except TooFewUpdates as error:
        yield Conflict(
            "aggregator/quorum",
            f"a round may close with {fewest} updates: {error}",
            "raise cohort.quorum or cohort.minimum, or lower aggregator.f",
        )


def _check_encrypted_sum(plan: Plan) -> Iterator[Conflict]:
    if (fewest := plan.fewest_updates) < (needed := max(plan.secure.min_sites, MIN_MASKED_SITES)):
        text = f"protection 'homomorphic': a round may close with {fewest} updates, but a sum needs {needed}"
        yield Conflict("homomorphic/min-sites", text, "raise cohort.quorum or cohort.minimum")
    if (needed := plan.cohort.sites_needed) > (limit := extensions.homomorphic.MAX_SITES):
        text = f"the cohort needs {needed} sites, but protection 'homomorphic' sums at most {limit}"
        yield Conflict("homomorphic/sites", text)


def _check_buffer(plan: Plan) -> Iterator[Conflict]:
    if (buffer := plan.buffer) is None:
        return
    invalid = "invalid plan for an asynchronous run"
    if plan.mode.hides_updates and min(tabulate_staleness_weights(buffer)) == 0:
        yield Conflict(
            "buffer/staleness",
            f"{invalid}: an update with staleness {buffer.max_staleness} has less than 1/1024 of the weight of a fresh "
            "one, which secure aggregation rounds to zero: lower buffer.max_staleness",
        )
    if (quorum := plan.cohort.quorum or 0) > buffer.size:
        yield Conflict("buffer/quorum", f"{invalid}: cohort.quorum is {quorum}, above buffer.size {buffer.size}")
    elif plan.protection != "committee" and plan.fewest_updates > buffer.size:
        text = f"{invalid}: secure.min_sites is {plan.fewest_updates}, above buffer.size {buffer.size}"
        yield Conflict("buffer/min-sites", text, f"set buffer.size = {plan.fewest_updates}")


def _check_split(plan: Plan) -> Iterator[Conflict]:
    """Refuse the settings that split learning does not support, or whose guarantee it voids."""
    if plan.split is None:
        return
    checks = {
        "dp-sgd": (
            plan.example_privacy is not None,
            "DP-SGD's guarantee does not cover the activations, which leave a site without noise: "
            'set privacy = "none"',
        ),
        "protected-evaluation": (
            plan.evaluation.protected,
            "private or masked metrics would hide nothing, because evaluation sends the activations of every held-out "
            "example: remove evaluation.privacy and evaluation.protection",
        ),
        "local-buffers": (
            plan.aggregator.buffers == "local",
            'the split worker keeps nothing between rounds: remove aggregator.buffers = "local"',
        ),
        "algorithm": (
            plan.algorithm is not None,
            "an algorithm needs the whole model at the site: remove [algorithm]; for FedProx, set training.proximal_mu",
        ),
        "compression": (
            plan.compresses,
            "codecs compress models and updates, which the sites do not transfer, and not activations: "
            "remove [compression]",
        ),
    }
    for rule, (unsupported, reason) in checks.items():
        if unsupported:
            yield Conflict(f"split-learning/{rule}", f"invalid plan for split learning: {reason}")
