"""The plans that can share the noise of DP-SGD between their sites (``privacy.noise = "shared"``)."""

from __future__ import annotations

from collections.abc import Iterator

from ..algorithms.private_training.selection import select_private_training
from ..core.conflict import Conflict
from ..core.notice import Notice
from ..models.layout import Layout
from ..plan import TUNED_STEPS, ExamplePrivacy, Plan

FEW_STEPS = 20


def count_shared_statistics(privacy: ExamplePrivacy | None, layout: Layout) -> int:
    """Return the number of statistics that follow the gradients in a masked sum, which only a tuned run has."""
    if privacy is None or privacy.noise != "shared":
        return 0
    return select_private_training(privacy).count_statistics(layout)


def describe_shared_noise(plan: Plan) -> Iterator[Notice]:
    """State what shared noise relies on, and warn of a run whose rounds were counted for local training."""
    if not plan.shares_noise:
        return
    yield Notice(
        "shared_noise",
        "Each site adds a share of DP-SGD's noise, so its ε holds only if secure aggregation does, within its bound on "
        "colluding sites. Every site needs a pinned roster key, and shared_noise = true under [secure] in its "
        "policy.toml. An attempt at a round that fails after the uploads have begun is charged as a step.",
        "info",
    )
    steps = select_private_training(plan).count_training_rounds(plan.rounds)
    if steps < FEW_STEPS:
        text = (
            f"With shared noise a round is one step, so the run takes only {steps} in all and may learn little. "
            f"Set rounds to about {TUNED_STEPS}; with target_epsilon, that costs no more privacy."
        )
        yield Notice("shared_noise_few_steps", text)


def list_shared_noise_conflicts(plan: Plan) -> Iterator[Conflict]:
    """Refuse the settings that need more from a site than one masked sum of clipped gradients per round."""
    if plan.example_privacy is None or not plan.shares_noise:
        return
    training, secure = plan.training, plan.secure
    has_schedule = training.schedule != "constant" or training.warmup_steps > 0
    after_sum = "can only act on the sum over all sites"
    checks = {
        "coordinator": (
            plan.coordinator != "synchronous",
            "all sites must compute their gradients at the same model",
            'set coordinator = "synchronous"',
        ),
        "rule": (plan.aggregator.name != "mean", "no rule can compare the sites' gradients", "remove [aggregator]"),
        "protection": (
            plan.protection != "masks" and plan.aggregator.name == "mean",
            "a site's share protects nothing unless the server sees only the sum",
            'set protection = "masks"',
        ),
        "steps": (
            training.steps != 1,
            "a round is one step, because a second one would start from a gradient without noise",
            "set training.steps = 1 and rounds to the number of steps",
        ),
        "optimizer": (
            training.optimizer != "sgd",
            f"Adam {after_sum}",
            'replace training.optimizer with server_optimizer.name = "fedadam"',
        ),
        "momentum": (
            training.momentum > 0,
            f"momentum {after_sum}",
            'replace training.momentum with server_optimizer = { name = "fedavgm", '
            f"momentum = {training.momentum:g} }}",
        ),
        "schedule": (
            has_schedule and training.schedule_span == "round",
            "a schedule would restart after every step",
            'set training.schedule_span = "run"',
        ),
        "proximal-term": (training.proximal_mu > 0, "FedProx has no effect on one step", "remove training.proximal_mu"),
        "time-limit": (training.max_seconds is not None, "a step cannot end early", "remove training.max_seconds"),
        "adaptive-clipping": (
            plan.example_privacy.clipping == "adaptive",
            "all sites need the same clip norm",
            'set privacy.clipping = "flat"',
        ),
        "gradient-bound": (
            training.max_gradient_norm is not None,
            "only the gradients of single examples are clipped",
            "remove training.max_gradient_norm",
        ),
        "update-bound": (
            secure.explicit_clip_norm is not None,
            "clipping a site's sum would void the accounting",
            "remove secure.clip_norm and aggregator.clip_norm",
        ),
        "site-level-noise": (secure.noise != "none", "a sum has only one kind of noise", "remove secure.noise"),
        "weighting": (
            plan.aggregator.weighting == "uniform",
            "the mean is over examples, not over sites",
            "remove aggregator.weighting",
        ),
        "algorithm": (
            plan.algorithm is not None and plan.algorithm.name != select_private_training(plan).algorithm_name,
            "sites do not train a local model",
            "remove [algorithm]",
        ),
        "compression": (
            plan.upload_compression is not None,
            "the noise must cover every value of the sum",
            "remove compression.name",
        ),
    }
    for rule, (unsupported, reason, fix) in checks.items():
        if unsupported:
            text = f'with shared noise, {reason}: {fix}, or set privacy.noise = "local"'
            yield Conflict(f"shared-noise/{rule}", text)
