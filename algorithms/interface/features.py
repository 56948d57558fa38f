"""Features of a plan with which an algorithm can declare a conflict."""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum

from ...plan import FedAvg, Plan


class Feature(StrEnum):
    """A feature of a plan. Its value names it in error messages."""

    MOMENTUM = "local momentum"
    KEPT_MOMENTUM = "local momentum that is kept between rounds"
    ADAPTIVE_OPTIMIZER = "a local optimizer other than SGD"  # a task's own optimizer counts too
    WEIGHT_DECAY = "weight decay"
    GRADIENT_CLIPPING = "gradient clipping"
    SCHEDULE = "a learning rate schedule"
    PROXIMAL_TERM = "a proximal term"
    PARTIAL_PARTICIPATION = "partial participation"
    LATE_UPDATES = "late updates"
    ASYNCHRONOUS = "asynchronous training"
    GOSSIP = "gossip training"
    ROBUST_RULE = "a robust aggregation rule"
    UPDATE_CLIPPING = "update clipping"
    SERVER_OPTIMIZER = "a server optimizer"
    CENTRAL_DP = "central DP"
    DP_SGD = "DP-SGD"
    MASKS = "secure aggregation"
    OTHER_SECURE_AGGREGATION = "this secure aggregation mode"
    COMPRESSED_UPLOADS = "compressed uploads"
    SPARSE_UPLOADS = "sparse uploads"
    SPARSE_DOWNLOADS = "sparse downloads"
    NO_ERROR_FEEDBACK = "compression without error feedback"

    def is_used(self, plan: Plan) -> bool:
        """Return whether a plan uses this feature."""
        return bool(_USES[self][0](plan))

    @property
    def fix(self) -> str:
        """The change to a plan that removes this feature."""
        return _USES[self][1]


def _samples_sites(plan: Plan) -> bool:
    cohort, privacy = plan.cohort, plan.site_privacy
    samples = cohort.fraction < 1 or cohort.over_selection > 0 or (cohort.count or 0) > cohort.minimum
    return samples or cohort.quorum is not None or (privacy is not None and privacy.population is not None)


def _clips_updates(plan: Plan) -> bool:
    masks_clip = plan.mode.reveals_only_sum and "clip_norm" in plan.secure.model_fields_set
    return plan.aggregator.clip_norm is not None or masks_clip or plan.mode.bounds_updates


def _drops_error(plan: Plan) -> bool:
    """Return whether the error of compressed uploads is lost. A plugin's feedback counts only if the plan sets it."""
    if (upload := plan.compression if plan.adapts_uploads else plan.upload_compression) is None:
        # Under secure aggregation, a strict site keeps no residual.
        return plan.compressed_word_bits is not None or plan.adapts_words
    if upload.error_feedback is None:
        return upload.name not in ("auto", "bf16", "int8", "int4", "top-k")
    return not upload.error_feedback


_USES: dict[Feature, tuple[Callable[[Plan], object], str]] = {
    Feature.MOMENTUM: (lambda plan: plan.training.momentum, "remove training.momentum"),
    Feature.KEPT_MOMENTUM: (
        lambda plan: plan.training.momentum and plan.training.keep_optimizer_state,
        "remove training.keep_optimizer_state",
    ),
    Feature.ADAPTIVE_OPTIMIZER: (lambda plan: plan.training.optimizer != "sgd", 'set training.optimizer = "sgd"'),
    Feature.WEIGHT_DECAY: (lambda plan: plan.training.weight_decay, "remove training.weight_decay"),
    Feature.GRADIENT_CLIPPING: (lambda plan: plan.training.max_gradient_norm, "remove training.max_gradient_norm"),
    Feature.SCHEDULE: (
        lambda plan: plan.training.schedule != "constant" or plan.training.warmup_steps,
        "remove training.schedule and training.warmup_steps",
    ),
    Feature.PROXIMAL_TERM: (lambda plan: plan.training.proximal_mu, "remove training.proximal_mu"),
    Feature.PARTIAL_PARTICIPATION: (
        _samples_sites,
        "set cohort.minimum to the number of sites, and remove cohort.fraction, count, over_selection and quorum",
    ),
    Feature.LATE_UPDATES: (lambda plan: plan.cohort.late == "keep", 'set cohort.late = "drop"'),
    Feature.ASYNCHRONOUS: (lambda plan: plan.buffer is not None, "remove coordinator and [buffer]"),
    Feature.GOSSIP: (lambda plan: plan.gossip is not None, "remove coordinator and [gossip]"),
    Feature.ROBUST_RULE: (
        lambda plan: plan.aggregator.name != "mean" or plan.aggregator.pre,
        'set aggregator = "mean"',
    ),
    Feature.UPDATE_CLIPPING: (
        _clips_updates,
        'remove aggregator.clip_norm and secure.clip_norm, and use protection "none" or "masks"',
    ),
    Feature.SERVER_OPTIMIZER: (lambda plan: plan.server_optimizer != FedAvg(), "remove [server_optimizer]"),
    Feature.CENTRAL_DP: (lambda plan: plan.site_privacy is not None, 'set privacy = "none", or use DP-SGD'),
    Feature.DP_SGD: (lambda plan: plan.example_privacy is not None, "remove [algorithm]"),
    Feature.COMPRESSED_UPLOADS: (
        lambda plan: plan.upload_compression or plan.compressed_word_bits or plan.adapts_uploads or plan.adapts_words,
        "remove compression.name",
    ),
    Feature.SPARSE_UPLOADS: (
        lambda plan: plan.upload_compression and plan.upload_compression.name in ("top-k", "random-k"),
        'set compression.name = "int8"',
    ),
    Feature.SPARSE_DOWNLOADS: (
        lambda plan: plan.download_compression and plan.download_compression.name == "top-k",
        'set compression.download = "int8"',
    ),
    Feature.NO_ERROR_FEEDBACK: (
        _drops_error,
        "remove compression.name or, without secure aggregation, set compression.error_feedback = true",
    ),
    Feature.MASKS: (lambda plan: plan.mode.reveals_only_sum, 'set protection = "none"'),
    Feature.OTHER_SECURE_AGGREGATION: (
        lambda plan: plan.mode.hides_updates and not plan.mode.reveals_only_sum,
        'set protection = "masks" and aggregator = "mean"',
    ),
}
