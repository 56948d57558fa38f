"""Adjustments that make a plan do what its author means, each with a notice."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Collection
from dataclasses import replace
from typing import Any

from ..aggregators.aggregator import Aggregator
from ..aggregators.protocols import replace_f
from ..aggregators.registry import aggregator_for
from ..algorithms.validation import fit_algorithm
from ..core.conflict import Conflict, raise_conflicts
from ..core.notice import Notice
from ..errors import ConfigError, TooFewUpdates
from ..plan import DEFAULT_MIN_SITES, MIN_MASKED_SITES, Plan
from ..privacy.committee.planning import fit_cohort_to_committee
from ..privacy.committee.protocol.descriptor import MAX_UPLOADS
from ..privacy.secagg.planning.small_cohorts import fit_cohort_to_masks, fit_quorum_to_federation
from .byzantine import add_default_f, count_outvoting
from .capabilities import list_unsupported
from .evaluation_only import fit_evaluation_only
from .gossip_choice import choose_gossip, describe_readers
from .proximal import check_proximal_term, fit_proximal_term, limit_proximal_term
from .rule_choice import choose_rule, describe_mixing_rule
from .schedule import add_rule_rounds, add_schedule
from .tuning import add_tuning_algorithm, check_rule_coordinates
from .validation import find_conflicts

MAX_RULE_INPUTS = 1 << 20  # where the search for the fewest updates of a rule ends


class Fitting:
    """A plan on its way to the form that a run stores.

    Attributes:
        notices: What has changed so far.
        conflicts: What could not be fitted.
    """

    def __init__(self, plan: Plan, num_sites: int, stated: Collection[str]) -> None:
        self.plan = plan
        self.notices: list[Notice] = []
        self.conflicts: list[Conflict] = []
        self._num_sites, self._stated = num_sites, stated

    def run(self) -> None:
        """Apply all adjustments."""
        if not self.plan.trains:
            self.plan, self.notices = fit_evaluation_only(self.plan, self._num_sites)
            return
        self._select_gossip()
        self._unify_update_bound()
        self.plan = fit_proximal_term(self.plan)
        self.plan, notices = limit_proximal_term(self.plan)
        self.notices += notices
        self._select_rule()
        self._select_protection()
        self._add_tuning()
        self._fit_central_dp()
        try:
            self._size_buffer()
            self._fit_masks()
            self._fit_committee()
            self._fit_rule()
            self.plan = fit_algorithm(self.plan)
        except ConfigError:
            # An unknown name or option. Validation reports it together with the plan's other conflicts.
            raise_conflicts(find_conflicts(self.plan))
            raise
        self._drop_late_updates()

    def _change(self, table: str, **values: Any) -> None:
        self.plan = self.plan.model_copy(update={table: getattr(self.plan, table).model_copy(update=values)})

    def _select_gossip(self) -> None:
        before = self.plan
        self.plan = choose_gossip(before, self._num_sites)
        gossip = self.plan.gossip
        if gossip is None:
            return
        if before.leaves_open("gossip") or gossip != before.gossip:
            text = f'The run uses gossip.topology = "{gossip.topology}" and gossip.mixing = "{gossip.mixing}".'
            self.notices.append(Notice("gossip_selected", text, "info"))
        if before.protection_is_auto:
            text = f'With protection = "auto", the server gets no trained model, and {describe_readers(gossip)}.'
            if gossip.mixing == "masked":
                self.notices.append(Notice("protection_selected", text, "info"))
            else:
                self.notices.append(Notice("gossip_not_hidden", f"{text} Only DP-SGD protects the records from them."))

    def _size_buffer(self) -> None:
        if not self.plan.leaves_open("buffer"):
            return
        size = _choose_buffer_size(self.plan, self._num_sites)
        self._change("buffer", size=size)
        self.plan = self.plan.model_copy(update={"secure": self.plan.resolve_secure_defaults()})
        text = f"The server updates the model as soon as it has the updates of {size} sites (buffer.size)."
        self.notices.append(Notice("buffer_selected", text, "info"))

    def _select_rule(self) -> None:
        choice = choose_rule(add_default_f(self.plan), self._num_sites)
        self.plan = add_rule_rounds(choice.plan)
        if choice.notice:
            self.notices.append(choice.notice)

    def _add_tuning(self) -> None:
        if not self.plan.is_tuned:
            return
        is_new = self.plan.algorithm is None  # a plan that was resolved before keeps its schedule
        self.plan = add_tuning_algorithm(self.plan)
        if is_new:
            self.plan = add_schedule(self.plan)
        self.notices += check_rule_coordinates(self.plan)
        self.notices += check_proximal_term(self.plan)
        self.notices += describe_mixing_rule(self.plan)
        self._check_gossip_statistics()

    def _check_gossip_statistics(self) -> None:
        gossip = self.plan.gossip
        if gossip is None or gossip.mixing != "clipped":
            return
        needed = count_outvoting(self.plan)
        if 0 < self._num_sites < needed and self.plan.cohort.minimum < needed:
            text = f'privacy.tune = "auto" needs {needed} sites to outvote gossip.liars, not {self._num_sites}'
            hint = f"choose another gossip.mixing, or set cohort.minimum = {needed} to wait for more sites"
            self.conflicts.append(Conflict("tuning/too-few-sites", text, hint))

    def _select_protection(self) -> None:
        plan = self.plan
        if plan.protection_is_auto and plan.gossip is None:
            text = f'protection = "auto" selected "{plan.protection}" for the rule {plan.aggregator.name}.'
            self.notices.append(Notice("protection_selected", text, "info"))
        self.plan = plan.pin_protection()

    def _unify_update_bound(self) -> None:
        """Three keys bound the norm of an update. Give the value to those that the plan's mode reads."""
        plan, privacy = self.plan, self.plan.site_privacy
        given = {
            "privacy.clip_norm": privacy.clip_norm if privacy else None,
            "aggregator.clip_norm": plan.aggregator.clip_norm,
            "secure.clip_norm": plan.secure.clip_norm if "secure.clip_norm" in self._stated else None,
        }
        bounds = {key: value for key, value in given.items() if value is not None}
        if len(set(bounds.values())) > 1:
            values = ", and ".join(f"{key} is {value:g}" for key, value in bounds.items())
            text = f"{values}, but they are the same bound on the norm of an update"
            self.conflicts.append(Conflict("update-bound/differs", text, f"set only {next(iter(bounds))}"))
        if not bounds or plan.protection == "committee" or plan.mode.hides_model:
            return
        bound = next(iter(bounds.values()))
        if plan.mode.uses_session:
            self._change("secure", clip_norm=bound)
            self._change("aggregator", clip_norm=None)
            if plan.aggregator.clip_norm is not None:
                text = (
                    "aggregator.clip_norm is applied as secure.clip_norm: each site clips its own update. The server "
                    "cannot check that, so it does not bind a Byzantine site. Against such a site, use "
                    'aggregator.name = "robust".'
                )
                self.notices.append(Notice("update_bound_moved", text))
        elif privacy is not None:
            if privacy.clipping == "fixed":
                self._change("aggregator", clip_norm=None)
        elif plan.aggregator.clip_norm is None and (plan.gossip is None or plan.gossip.topology == "leader"):
            self._change("aggregator", clip_norm=bound)
            text = (
                "secure.clip_norm is applied as aggregator.clip_norm. The updates have no secure aggregation: set "
                'protection = "auto" to hide them.'
            )
            self.notices.append(Notice("update_bound_moved", text))

    def _fit_central_dp(self) -> None:
        """Central DP divides by a fixed number of sites. Fix it now if the plan leaves it to each round."""
        privacy, cohort = self.plan.site_privacy, self.plan.cohort
        if privacy is None or cohort.count is not None or self.plan.coordinator != "synchronous":
            return
        if privacy.population is not None or privacy.mechanism == "tree":  # the accounting depends on the choice
            return
        count = max(cohort.sites_needed, math.ceil(round(cohort.fraction * self._num_sites, 9)))
        if count > 1:
            self._change("cohort", count=count, fraction=1.0)
            text = f"Central DP needs a fixed cohort size, so each round samples {count} sites (cohort.count)."
            self.notices.append(Notice("cohort_fixed", text, "info"))

    def _fit_masks(self) -> None:
        before = self.plan
        self.plan = fit_cohort_to_masks(fit_quorum_to_federation(before, self._num_sites))
        tables = {"cohort", "buffer"}
        old, new = before.model_dump(include=tables), self.plan.model_dump(include=tables)
        changes = [
            f"{table}.{key} from {old[table][key] or 'unset'} to {value}"
            for table, values in new.items()
            for key, value in (values or {}).items()
            if value != old[table][key]
        ]
        if changes:
            text = f"Secure aggregation needs at least three sites in the same round. Changed {', '.join(changes)}."
            self.notices.append(Notice("secagg_plan_adjusted", text, "info"))

    def _fit_committee(self) -> None:
        before = self.plan
        self.plan = fit_cohort_to_committee(before, self._num_sites)
        if (minimum := self.plan.cohort.minimum) != before.cohort.minimum:
            text = f"Rounds wait for at least {minimum} sites (cohort.minimum and secure.min_sites)."
            self.notices.append(Notice("secagg_plan_adjusted", text, "info"))

    def _fit_rule(self) -> None:
        """Make every plain round wait for the updates that its rule needs. The secure modes have their own floors."""
        plan, cohort = self.plan, self.plan.cohort
        if plan.mode.hides_updates or cohort.quorum is not None or any(list_unsupported(plan)):
            return
        needed = _choose_quorum(plan, self._num_sites)
        if needed <= plan.fewest_updates:
            return
        sizes = {"buffer.size": plan.buffer.size if plan.buffer else None, "cohort.count": cohort.count}
        for key, size in sizes.items():
            if size is not None and size < needed:
                text = f"{plan.aggregator.name} needs {needed} updates in a round, but {key} is {size}"
                self.conflicts.append(Conflict("aggregator/round-size", text, f"raise {key} to {needed}"))
                return
        if 0 < self._num_sites < needed and cohort.minimum < needed:
            text = f"{plan.aggregator.name} needs the updates of {needed} sites, but the plan has {self._num_sites}"
            hint = f"set cohort.minimum = {needed} to wait for more sites"
            if (plan.aggregator.f or 0) > 1:
                hint = f"lower aggregator.f, or {hint}"
            self.conflicts.append(Conflict("aggregator/too-few-sites", text, hint))
            return
        key = "minimum" if plan.coordinator == "synchronous" else "quorum"
        self._change("cohort", **{key: needed})
        text = f"Rounds wait for at least {needed} updates, which {plan.aggregator.name} needs (cohort.{key})."
        self.notices.append(Notice("quorum_fitted", text, "info"))

    def _drop_late_updates(self) -> None:
        """Keeping late updates is an optimisation, so it gives way to whatever conflicts with it."""
        if self.plan.cohort.late == "drop":
            return
        keeping = self.plan
        self._change("cohort", late="drop")
        unrelated = find_conflicts(self.plan)
        if all(conflict in unrelated for conflict in find_conflicts(keeping)):
            self.plan = keeping
        elif keeping.buffer is not None:
            text = 'cohort.late = "keep" has no effect: updates count until they exceed buffer.max_staleness.'
            self.notices.append(Notice("late_updates_adjusted", f"{text} Remove the key."))
        else:
            text = 'Changed cohort.late from "keep" to "drop", because this plan cannot use an update in a later round.'
            self.notices.append(Notice("late_updates_adjusted", f"{text} Remove the key."))


def _choose_buffer_size(plan: Plan, num_sites: int) -> int:
    """Return a buffer that spares the slowest sites. It is large, because more updates average out more noise."""
    num_sites = max(num_sites, plan.cohort.minimum)
    spared = max(1, num_sites // 5)
    sizes = [2, min(num_sites - spared, MAX_UPLOADS), plan.cohort.quorum or 0]
    sizes += [count_fewest_inputs(aggregator_for(plan.aggregator)), count_robust_inputs(plan)]
    if plan.mode.hides_updates:
        sizes.append(MIN_MASKED_SITES)
        if "min_sites" in plan.secure.model_fields_set:
            sizes.append(plan.secure.min_sites)
        if plan.example_privacy is None:  # only the other updates hide a site's own
            sizes.append(min(num_sites, DEFAULT_MIN_SITES))
    return max(sizes)


def _choose_quorum(plan: Plan, num_sites: int) -> int:
    """Return the fewest updates with which a plain round should finish.

    A rule without ``f``, such as the median, accepts one update and then tolerates nothing. It gets enough to tolerate
    one Byzantine site, if the federation has that many.
    """
    aggregator = aggregator_for(plan.aggregator)
    if not _outvotes_without_f(aggregator):
        return count_fewest_inputs(aggregator) + (plan.aggregator.reference is not None)
    needed = count_fewest_inputs(_with_f(aggregator, 1))
    largest = max(num_sites, plan.cohort.sites_needed)
    if largest < needed and (num_sites or plan.buffer is None):
        return max(count_fewest_inputs(aggregator), largest)
    if plan.buffer is None:
        return needed
    # The fastest sites fill a buffer, so it should tolerate as many as a full one, with one site to spare.
    full = min(plan.buffer.size, num_sites - 1 if num_sites else needed)
    return max(needed, full - (full + 1) % 2)


def _outvotes_without_f(aggregator: Aggregator) -> bool:
    return aggregator.rule.f is None and aggregator.rule.reference in ("none", "optional")


def _with_f(aggregator: Aggregator, f: int) -> Aggregator:
    return replace(aggregator, rule=replace_f(aggregator.rule, f))


def count_fewest_inputs(aggregator: Aggregator) -> int:
    """Return the fewest updates that an aggregator accepts, or 1 if no federation has enough."""

    def accepts(num_inputs: int) -> bool:
        try:
            aggregator.require(num_inputs)
        except TooFewUpdates:
            return False
        return True

    # A rule may also refuse too many updates, so the search grows from below.
    too_few, enough = 0, 1
    while not accepts(enough):
        if enough > MAX_RULE_INPUTS:
            return 1
        too_few, enough = enough, enough + 1 + enough // 4
    return bisect_left(range(enough), True, lo=too_few + 1, key=accepts)


def count_robust_inputs(plan: Plan) -> int:
    """Return the updates that a rule without ``f`` needs to tolerate one Byzantine site, or 0 for other rules."""
    aggregator = aggregator_for(plan.aggregator)
    return count_fewest_inputs(_with_f(aggregator, 1)) if _outvotes_without_f(aggregator) else 0
