"""Per-sample gradient clipping with Opacus (Yousefpour et al. 2021, arXiv 2109.12298).

Opacus' ghost clipping is not offered: it takes norms and sums from two backward passes, which round differently, and
cannot drop a non-finite example. ``GhostClipper`` computes both from the same pass.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Literal

import torch
from opacus.grad_sample import GradSampleHooks
from torch import Tensor, nn

from ...errors import ConfigError
from .clipper import trainable_parameters
from .clipping import ClipBound, ClippedSums, clip_and_sum
from .hooks import upcast_half
from .layer_rules import validate_norm_layers
from .model_state import frozen_statistics
from .per_sample_gradients import DenseGradient, PerSampleGradient

_FAILURES = (RuntimeError, ValueError, TypeError, AttributeError)
_RECURRENT = (nn.RNNBase, nn.RNNCellBase, nn.MultiheadAttention)


@dataclass(slots=True)
class OpacusClipper:
    """A clipper that materialises per-sample gradients with Opacus' grad samplers ("hooks") or vmap ("functorch").

    Raises:
        ConfigError: a layer is not batch-first, or Opacus rejects it or is known to get its gradients wrong.
    """

    model: nn.Module
    mode: Literal["hooks", "functorch"]
    _hooks: GradSampleHooks = field(init=False)

    def __post_init__(self) -> None:
        with frozen_statistics(self.model), _opacus_errors(self.mode):
            _validate_model(self.model, self.mode)
            self._hooks = GradSampleHooks(self.model, loss_reduction="sum", force_functorch=self.mode == "functorch")

    def __call__(self, losses: Callable[[], Tensor], size: int, bound: ClipBound) -> ClippedSums:
        parameters, gradients = trainable_parameters(self.model), dict[str, PerSampleGradient]()
        with _opacus_errors(self.mode):
            losses().sum().backward()  # type: ignore[no-untyped-call]
        for name, parameter in parameters.items():
            parameter.grad = None
            attributes = vars(parameter)
            grad_sample, attributes["grad_sample"] = attributes.get("grad_sample"), None
            if grad_sample is None:
                continue
            if not isinstance(grad_sample, Tensor) or len(grad_sample) != size:
                raise ConfigError(
                    f"DP-SGD: the layer of {name!r} did not get {size} rows for {size} examples: make it batch-first"
                )
            gradients[name] = DenseGradient(upcast_half(grad_sample))
        return clip_and_sum(parameters, gradients, size, bound)


def _validate_model(model: nn.Module, mode: str) -> None:
    validate_norm_layers(model)
    for path, module in model.named_modules():
        if not any(parameter.requires_grad for parameter in module.parameters(recurse=False)):
            continue
        if isinstance(module, _RECURRENT):
            raise ConfigError(
                f"layer {path!r} is {type(module).__name__}, for which Opacus has no per-sample gradients",
                hint="replace it using opacus.validators.ModuleValidator.fix",
            )
        if isinstance(module, nn.EmbeddingBag):
            raise ConfigError(
                f"layer {path!r} is EmbeddingBag, which this DP-SGD clipper does not support: use Embedding, "
                "and take the mean of its rows"
            )
        if isinstance(module, nn.Embedding) and module.padding_idx is not None and mode != "functorch":
            raise ConfigError(
                f'clipper "{mode}" would update the padding row of layer {path!r}',
                hint='set clipper = "foedus" or "functorch"',
            )


@contextmanager
def _opacus_errors(mode: str) -> Iterator[None]:
    try:
        with warnings.catch_warnings():
            # Expected: the first layer's input does not require a gradient.
            warnings.filterwarnings("ignore", message="Full backward hook is firing")
            # functorch requests autocast for float64 models, which does not exist.
            warnings.filterwarnings("ignore", message="In CPU autocast")
            yield
    except torch.OutOfMemoryError:
        raise
    except _FAILURES as error:
        raise ConfigError(
            f'clipper "{mode}" cannot clip this model: {error}', hint='set clipper = "foedus" or "functorch"'
        ) from error
