"""Whether noise at the server can keep what a plan promises each site: asked of the plan before anything begins."""

from __future__ import annotations

from ..errors import ConfigError
from ..layout import Layout
from ..plan import Plan, SitePrivacy


def require_site_privacy(plan: Plan) -> None:
    """Refuse a plan under which one site's part in a sum is not bounded, or its noise not what was promised.

    Raises:
        ConfigError: with the first such thing, and what to do about it.
    """
    privacy, wanted, cohort = plan.site_privacy, plan.aggregator, plan.cohort
    if privacy is None:
        return
    refused = (
        (
            cohort.count is None,
            "noise for a mean over however many sites there are would shrink with them: give cohort.count, which the "
            "sum is divided by",
        ),
        (
            wanted.weighting == "examples",
            "a site that weighs more than others would stand out from noise made for equal ones, by as much as it "
            "says of itself: leave aggregator.weighting out",
        ),
        (
            wanted.name != "mean" or bool(wanted.pre),
            f"aggregator {wanted.name!r}{' with pre' if wanted.pre else ''} compares updates, so that one site changes "
            "what the others weigh, by more than any noise here is made for: take mean, without pre",
        ),
        (
            wanted.clip_norm is not None or wanted.reject_norm is not None,
            "privacy.clip_norm bounds every update: leave aggregator.clip_norm and reject_norm out",
        ),
        *_under_protection(plan, privacy),
        (cohort.late != "drop", "a late update is of a round whose sum was released: set cohort.late to drop"),
        (
            privacy.population is not None and cohort.count is not None and cohort.count > privacy.population,
            f"cohort.count is {cohort.count}, above privacy.population {privacy.population}",
        ),
        (
            privacy.population is not None and (cohort.quorum is not None or cohort.over_selection > 0),
            "each site is drawn by itself, and a round takes as many as there are, even none: leave cohort.quorum and "
            "over_selection out",
        ),
    )
    for wrong, reason in refused:
        if wrong:
            raise ConfigError(f"privacy for each site: {reason}")


def _under_protection(plan: Plan, privacy: SitePrivacy) -> tuple[tuple[bool, str], ...]:
    if plan.protection == "none":
        return ()
    return (
        (
            plan.protection != "masks",
            f"protection {plan.protection!r} shows the server more than one sum, and this noise is for one: take masks",
        ),
        (
            plan.secure.noise != "none",
            "noise is added by the sites or by the server: leave secure.noise or [privacy] out",
        ),
        (
            plan.secure.clip_norm != privacy.clip_norm,
            f"under masks every site clips its own update: set secure.clip_norm to {privacy.clip_norm:g} too",
        ),
        (
            privacy.clipping == "adaptive" or privacy.population is not None or privacy.mechanism == "tree",
            "under masks the clip norm is fixed, the cohort has its size, and a round may come to nothing: leave "
            "clipping, population and mechanism out",
        ),
    )


def require_model_for_site_privacy(plan: Plan, layout: Layout) -> None:
    """Refuse a model of which something would be released without noise.

    Raises:
        ConfigError: it has buffers or counters that are to be averaged.
    """
    others = layout.num_buffers + layout.num_counters
    if plan.site_privacy is not None and others and plan.aggregator.buffers != "local":
        raise ConfigError(
            f"privacy for each site: the model has {others} values in buffers and counters, which get no noise",
            hint='set aggregator.buffers to "local", so that each site keeps its own',
        )
