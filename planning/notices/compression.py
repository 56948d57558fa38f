"""Notices about compression: enlarged norms, too few rounds, no savings, and overshooting."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from ...algorithms.compression.auto import build_download_ladder
from ...algorithms.compression.random_k import RandomK
from ...algorithms.compression.uploads import UpdateCompressor
from ...core.notice import Notice
from ...models.layout import Layout
from ...plan import Plan
from ...protos.bounds import MIN_TIMED_BYTES

LOSS_GROWTH = 2.0  # the factor above its minimum at which the loss counts as diverging

_SPARSIFIERS = ("top-k", "random-k")


def check_norm_bounds(plan: Plan) -> Iterator[Notice]:
    """Warn if random-k enlarges the updates to which one of the plan's norm bounds applies."""
    settings, rule = plan.compression, plan.aggregator
    if settings is None or settings.name != "random-k" or settings.error_feedback:
        return
    always_clips = plan.secure.noise != "none"
    bounds = {
        "secure.clip_norm": plan.mode.hides_updates and (always_clips or plan.secure.explicit_clip_norm),
        "privacy.clip_norm": plan.site_privacy,
        "aggregator.clip_norm": rule.clip_norm,
        "aggregator.reject_norm": rule.reject_norm,
    }
    factor = (settings.fraction or RandomK().fraction) ** -0.5
    if settings.parameters.get("rescale", True) and (keys := [key for key, bound in bounds.items() if bound]):
        yield Notice(
            "compression_enlarges_norm",
            f"random-k makes the norm of an update about {factor:.2g} times larger, and {' and '.join(keys)} "
            "applies to the compressed update; allow for that factor",
            "info",
        )


def check_rounds(plan: Plan) -> Iterator[Notice]:
    """Warn if the run ends before random-k has selected every coordinate."""
    if plan.compression is None or plan.compression.name != "random-k":
        return
    fraction = plan.compression.fraction or RandomK().fraction
    if plan.rounds * fraction < 1:
        yield Notice(
            "compression_too_few_rounds",
            f"random-k trains only {plan.rounds * fraction:.0%} of the values of a large tensor by round "
            f"{plan.rounds}; raise rounds or compression.fraction",
        )


def describe_adaptation(plan: Plan) -> Iterator[Notice]:
    """State which transfers "auto" compresses, and warn if it cannot compress the uploads."""
    adapted = {
        "each site's codec for uploads": plan.adapts_uploads,
        "the word size of all masked uploads": plan.adapts_words,
        "the codec for all downloads": plan.adapts_downloads,
    }
    if choices := [choice for choice, applies in adapted.items() if applies]:
        text = f"the server chooses {' and '.join(choices)} in each round, and compresses only while a link is slow"
        yield Notice("compression_auto", text, "info")
    if (
        plan.compression is not None
        and plan.compression.name == "auto"
        and not (plan.adapts_uploads or plan.adapts_words)
    ):
        cause = "the noise" if plan.protection == "masks" else f'protection = "{plan.protection}"'
        text = f'compression.name = "auto" does not compress the uploads, because {cause} fixes their word size'
        yield Notice("compression_auto_not_uploads", text, "info")


def check_savings(plan: Plan, layout: Layout) -> Iterator[Notice]:
    """Warn if the codec makes this model's uploads no smaller."""
    if (plan.adapts_uploads or plan.adapts_downloads) and len(build_download_ladder(plan, layout)) == 1:
        yield Notice(
            "compression_without_effect",
            f'"auto" does not compress a model with fewer than {MIN_TIMED_BYTES // 2:,} trainable values, because its '
            'transfers would be too short to measure the link; name a codec, such as "int8"',
        )
    if plan.compressed_word_bits is not None and plan.protection == "committee":
        yield Notice(
            "compression_without_effect",
            "uploads to the committee have 16 or 17 bits per value with or without compression.name; only "
            '"random-k" makes them smaller',
            "info" if plan.compressed_word_bits == 16 else "warning",
        )
    compressor = UpdateCompressor.for_plan(plan)
    if compressor is not None and compressor.max_bytes(layout) >= layout.update_bytes:
        yield Notice(
            "compression_without_effect",
            f'compression.name = "{compressor.settings.name}" does not make the uploads of this model smaller: its '
            "tensors are too small, or compression.fraction is too large",
        )


def sparsifies(plan: Plan) -> bool:
    """Return whether a plan sends only a part of the coordinates, in either direction."""
    return plan.compression is not None and not {plan.compression.name, plan.compression.download}.isdisjoint(
        _SPARSIFIERS
    )


def check_overshoot(plan: Plan, losses: Sequence[float]) -> Iterator[Notice]:
    """Warn if a sparsified run's latest evaluation loss, the last of ``losses``, is far above its lowest."""
    if not (sparsifies(plan) and losses and losses[-1] > LOSS_GROWTH * min(losses) > 0):
        return
    fix = 'use "int8"'
    if plan.compression is not None and plan.compression.name == "random-k":
        fix = "set compression.parameters.rescale = false"
    yield Notice(
        "compression_overshoots",
        f"the evaluation loss has grown from {min(losses):.3g} to {losses[-1]:.3g}. Top-k and random-k can overshoot "
        f"if local training nearly converges in each round: take fewer local steps, raise the fraction, or {fix}",
    )
