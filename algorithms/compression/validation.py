"""Checks that a plan's ``[compression]`` table is compatible with the rest of the plan."""

from __future__ import annotations

from collections.abc import Iterator

from ...aggregators.registry import aggregator_for
from ...core.conflict import Conflict
from ...plan import Compression, Plan
from .codec import LinearCodec
from .registry import codec_for
from .uploads import find_secagg_obstacle, uses_error_feedback


def list_compression_conflicts(plan: Plan) -> Iterator[Conflict]:
    """Yield the reasons, with their fixes, why the plan's compression cannot give a correct result."""
    is_sampled = plan.site_privacy is not None and plan.site_privacy.population is not None
    if is_sampled and (plan.adapts_uploads or plan.adapts_downloads):
        yield Conflict(
            "compression/auto-sampled",
            "invalid [compression]: an automatic choice depends on which sites were sampled, which "
            "privacy.population's accounting must keep secret",
            'name the codecs, such as download = "int8"',
        )
    if (upload := plan.upload_compression) is not None:
        yield from _check_uploads(plan, upload)
    if (download := plan.download_compression) is not None and isinstance(codec_for(download), LinearCodec):
        yield Conflict(
            "compression/linear-download",
            f"compression.download = {download.name!r} ignores which values have changed",
            'use "top-k", which needs the same bytes per value, or "int8"',
        )


def _check_uploads(plan: Plan, settings: Compression) -> Iterator[Conflict]:
    codec, name, rule = codec_for(settings), settings.name, plan.aggregator.name
    linear, secure = isinstance(codec, LinearCodec), plan.mode.hides_updates
    remembers = aggregator_for(plan.aggregator).rule.reference in ("optional", "history")
    only_downloads = "keep only compression.download"
    if secure and plan.buffer is None and (obstacle := find_secagg_obstacle(settings)):
        text = f"invalid [compression] for protection {plan.protection!r}: {obstacle[0]}"
        yield Conflict("compression/secure-aggregation", text, obstacle[1])
        return
    checks = {
        "asynchronous-sum": (
            secure and plan.buffer is not None,
            "asynchronous secure aggregation sums updates of different rounds, whose compressed forms do not add up",
            f'use "int8" without distributed DP, or coordinator = "synchronous" with "random-k", or {only_downloads}',
        ),
        "sparse-rule": (
            codec.sparse and rule != "mean",
            f"with {name!r} each site sends other coordinates, so {rule!r} would treat honest values as outliers",
            'set compression.name = "int8"' + ("" if remembers else ' or "random-k"'),
        ),
        "rule-state": (
            linear and remembers,
            f"{rule!r} compares updates with those of earlier rounds, for which {name!r} selects other coordinates",
            f"choose another aggregator, or {only_downloads}" if secure else 'set compression.name = "int8"',
        ),
        "mixed-rounds": (
            linear and (plan.buffer is not None or plan.cohort.late == "keep") and rule != "mean",
            f"{rule!r} would compare updates of different rounds, for which {name!r} selects other coordinates",
            'set compression.name = "int8"',
        ),
        "sampled-residual": (
            plan.site_privacy is not None
            and plan.site_privacy.population is not None
            and uses_error_feedback(settings),
            "a residual depends on when its site was sampled, which privacy.population's accounting does not cover",
            'use name = "int8" with error_feedback = false, or "random-k"',
        ),
        "error-feedback": (
            codec.sparse and codec.error_feedback and not uses_error_feedback(settings),
            f"{name!r} is biased, so without error feedback training can stall far from the optimum",
            'remove compression.error_feedback, or use "int8" or "random-k", which need no site state',
        ),
    }
    for check, (unsupported, reason, hint) in checks.items():
        if unsupported:
            yield Conflict(f"compression/{check}", f"invalid [compression]: {reason}", hint)
