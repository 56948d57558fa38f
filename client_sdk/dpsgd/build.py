"""Prepare a model for DP-SGD: choose its clipper, its physical batch size and the encoders to cache."""

from __future__ import annotations

from ...errors import ConfigError
from ..config.data_rules import get_data_rules
from ..data.people.identifiers import People
from ..task import DpSgdParameters
from ..training.loading import Batches
from ..training.spectral_norm import advance_spectral_norms, trains_spectral_norm
from .checks.fixed_values import find_fixed_values
from .checks.passes import trial_mode
from .checks.validation import ClippingPath, choose_path
from .checks.weighting import settle_clipping
from .encoder_cache.augmentation import is_augmented
from .encoder_cache.encoders import disable_frozen_dropout
from .encoder_cache.store import OutputStore
from .graph.frozen_outputs import open_cache
from .loss.losses import Losses
from .ranks import Ranks
from .runner import Runner
from .step import DpSgd
from .tuning.step import RoundTuning


def build_dp_sgd(
    runner: Runner,
    ranks: Ranks,
    data: Batches,
    losses: Losses,
    terms: DpSgdParameters,
    *,
    seed: int,
    at_once: int | None,
    num_fitting: int | None,
    scales_loss: bool,
    people: People | None,
    tuning: RoundTuning | None,
    store: OutputStore,
    base: bytes = b"",
) -> DpSgd:
    """Return the step for the runner's model. See ``DpSgd`` and ``open_cache`` for the arguments.

    Raises:
        ConfigError: the model or the loss does not support DP-SGD.
    """
    module = runner.model
    if terms.privacy.tune == "auto":
        disable_frozen_dropout(module)
    with trial_mode(runner, data):
        if terms.privacy.noise == "shared" and trains_spectral_norm(module):
            raise ConfigError(
                "with shared noise, sites upload no buffers, so those of spectral_norm would not fit the final weights",
                hint='set privacy.noise = "local", or use weight_norm',
            )
        advance_spectral_norms(module)
    fixed_values = find_fixed_values(runner, losses, data, terms.privacy)
    losses = settle_clipping(runner, losses, data)
    if runner.is_sharded:
        at_once = min(filter(None, (at_once, num_fitting)), default=None)
    path = choose_path(module, data, losses, at_once, runner, base)
    cache = None
    if _may_cache(runner, path):
        cache = open_cache(module, store, base)
    if cache is not None and is_augmented(data):
        cache = None
    return DpSgd(
        module,
        data,
        losses.loss,
        losses.example_losses,
        terms,
        path.build(module),
        path.at_once,
        seed=seed,
        writes_frozen=path.writes_frozen,
        people=people,
        tuning=tuning,
        scales_loss=scales_loss,
        runner=runner,
        cache=cache,
        ranks=ranks,
        weights=losses.weights,
        fixed_values=fixed_values,
        paddings=losses.paddings,
        plans=losses.plans,
        num_fitting=num_fitting,
        base=base,
    )


def _may_cache(runner: Runner, path: ClippingPath) -> bool:
    if get_data_rules().one_example_at_a_time:
        return False
    if runner.is_sharded:  # a rank that skipped sharded layers would leave the others waiting in their collectives
        return False
    return not path.writes_frozen
