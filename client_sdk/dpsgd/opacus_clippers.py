"""Clipping by Opacus (Yousefpour et al. 2021, arXiv 2109.12298), in what its modes compute rightly."""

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
from .clipper import GhostClipper, trainable_parameters
from .clipping import ClipBound, ClippedSums, clip_and_sum
from .hooks import upcast_half
from .layer_rules import validate_norm_layers
from .model_state import frozen_statistics
from .per_sample_gradients import DenseGradient, PerSampleGradient

_FAILURES = (RuntimeError, ValueError, TypeError, AttributeError)
_RECURRENT = (nn.RNNBase, nn.RNNCellBase, nn.MultiheadAttention)


@dataclass(slots=True)
class OpacusClipper:
    """Holds every example's gradient: by Opacus' rule for the layer ("hooks"), or by vmap of the layer ("functorch").

    Raises:
        ConfigError: Opacus refuses a layer, or is known to clip it wrongly.
    """

    model: nn.Module
    mode: Literal["hooks", "functorch"]
    _hooks: GradSampleHooks = field(init=False)

    def __post_init__(self) -> None:
        with frozen_statistics(self.model), _explained(self.mode):
            _require_right(self.model, self.mode)
            self._hooks = GradSampleHooks(self.model, loss_reduction="sum", force_functorch=self.mode == "functorch")

    def __call__(self, losses: Callable[[], Tensor], size: int, bound: ClipBound) -> ClippedSums:
        """Of ``size`` examples; ``losses`` runs the model and returns each one's loss, [B], or their sum.

        Raises:
            ConfigError: Opacus cannot tell the examples of a layer apart.
        """
        parameters, gradients = trainable_parameters(self.model), dict[str, PerSampleGradient]()
        with _explained(self.mode):
            losses().sum().backward()  # type: ignore[no-untyped-call]
        for name, parameter in parameters.items():
            parameter.grad = None
            held = vars(parameter)
            examples_B, held["grad_sample"] = held.get("grad_sample"), None
            if examples_B is None:
                continue
            if not isinstance(examples_B, Tensor) or len(examples_B) != size:
                raise ConfigError(
                    f"the layer of {name!r} does not see {size} rows for {size} examples: give it one each"
                )
            gradients[name] = DenseGradient(upcast_half(examples_B))
        return clip_and_sum(parameters, gradients, size, bound)


# Opacus' ghost clipping takes norms and sums from two backward passes, which round differently, and cannot drop a
# non-finite example. OnePass computes both from the same pass.
Ghost = GhostClipper


def _require_right(model: nn.Module, mode: str) -> None:
    validate_norm_layers(model)
    for path, module in model.named_modules():
        if not any(parameter.requires_grad for parameter in module.parameters(recurse=False)):
            continue
        if isinstance(module, _RECURRENT):
            raise ConfigError(
                f"layer {path!r} is {type(module).__name__}, whose examples' gradients cannot be told apart",
                hint="replace it by what opacus.validators.ModuleValidator.fix makes of it",
            )
        if isinstance(module, nn.EmbeddingBag):
            raise ConfigError(f"layer {path!r} is EmbeddingBag: use Embedding, and take the mean of its rows")
        if isinstance(module, nn.Embedding) and module.padding_idx is not None and mode != "functorch":
            raise ConfigError(
                f'clipper "{mode}" moves the padding row of layer {path!r}',
                hint='set clipper = "foedus" or "functorch"',
            )


@contextmanager
def _explained(mode: str) -> Iterator[None]:
    try:
        with warnings.catch_warnings():
            # The first layer's input needs no gradient, which is as it should be.
            warnings.filterwarnings("ignore", message="Full backward hook is firing")
            # functorch asks for the autocast of a float64 model, which there is none of.
            warnings.filterwarnings("ignore", message="In CPU autocast")
            yield
    except torch.OutOfMemoryError:
        raise
    except _FAILURES as error:
        raise ConfigError(
            f'clipper "{mode}" cannot clip this model: {error}', hint='set clipper = "foedus" or "functorch"'
        ) from error
