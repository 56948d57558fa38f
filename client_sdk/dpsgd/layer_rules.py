"""Per-sample gradient rules for each supported layer type, like the grad samplers of Opacus.

Shape suffixes: B examples, T positions (such as tokens), O output features.
"""

from __future__ import annotations

from torch import Tensor, nn
from torch.nn import functional
from torch.nn.modules.batchnorm import _BatchNorm

from ...errors import ConfigError
from .convolution import kernel_gradient
from .model_state import has_statistics
from .per_sample_gradients import DenseGradient, EmbeddingGradient, LinearGradient, PerSampleGradient

_CONVOLUTIONS = (nn.Conv1d, nn.Conv2d, nn.Conv3d)
_SUPPORTED = (nn.Linear, *_CONVOLUTIONS, nn.Embedding, nn.LayerNorm, nn.RMSNorm, nn.GroupNorm, _BatchNorm)
_FORWARDS = {layer.forward for layer in _SUPPORTED}


def has_rule(module: nn.Module) -> bool:
    """Return whether ``layer_gradient`` supports the module."""
    if type(module).forward not in _FORWARDS:  # a subclass may compute something else
        return False
    return not isinstance(module, nn.Embedding) or (module.max_norm is None and not module.scale_grad_by_freq)


def layer_gradient(module: nn.Module, name: str, input_B: Tensor, grad_B: Tensor) -> PerSampleGradient:
    """Return the per-sample gradients of parameter ``name`` from the layer's input and output gradient."""
    match module:
        case nn.Linear():
            grad_BTO = _positions(grad_B)
            return DenseGradient(grad_BTO.sum(1)) if name == "bias" else LinearGradient(_positions(input_B), grad_BTO)
        case nn.Conv1d() | nn.Conv2d() | nn.Conv3d():
            return (
                DenseGradient(grad_B.flatten(2).sum(2)) if name == "bias" else kernel_gradient(module, input_B, grad_B)
            )
        case nn.Embedding():
            ids_BT = input_B.flatten(1) if input_B.dim() > 1 else input_B[:, None]
            if module.padding_idx is not None:
                ids_BT = ids_BT.masked_fill(ids_BT == module.padding_idx, -1)
            return EmbeddingGradient(ids_BT, _positions(grad_B), module.num_embeddings)
        case nn.LayerNorm():
            normal = functional.layer_norm(input_B, module.normalized_shape, eps=module.eps)
            return _affine_gradient(name, normal, grad_B, len(module.normalized_shape))
        case nn.RMSNorm():
            normal = functional.rms_norm(input_B, module.normalized_shape, eps=module.eps)
            return _affine_gradient(name, normal, grad_B, len(module.normalized_shape))
        case nn.GroupNorm():
            normal = functional.group_norm(input_B, module.num_groups, eps=module.eps)
            return _affine_gradient(name, normal.movedim(1, -1), grad_B.movedim(1, -1), 1)
        case _BatchNorm() if module.running_mean is not None and module.running_var is not None:
            mean, variance = module.running_mean.to(input_B), module.running_var.to(input_B)
            normal = functional.batch_norm(input_B, mean, variance, eps=module.eps)
            return _affine_gradient(name, normal.movedim(1, -1), grad_B.movedim(1, -1), 1)
        case _:
            raise ConfigError(f"ghost clipping does not support {type(module).__name__}")


def validate_norm_layers(model: nn.Module) -> None:
    """Raise ConfigError if a normalisation layer mixes examples or updates running statistics."""
    for path, module in model.named_modules():
        if has_statistics(module) and not module.training:
            continue
        if isinstance(module, _BatchNorm):
            raise ConfigError(
                f"layer {path!r} is {type(module).__name__}, which mixes examples and so breaks DP-SGD: use GroupNorm"
            )
        if getattr(module, "track_running_stats", False):
            raise ConfigError(
                f"layer {path!r} tracks statistics that DP-SGD does not protect: set track_running_stats=False"
            )


def _positions(values_B: Tensor) -> Tensor:
    """Reshape [B, ..., features] to [B, T, features]."""
    return values_B.reshape(len(values_B), -1, values_B.shape[-1])


def _affine_gradient(name: str, normal_B: Tensor, grad_B: Tensor, dims: int) -> DenseGradient:
    grad_B = grad_B if name == "bias" else grad_B * normal_B
    return DenseGradient(grad_B.reshape(len(grad_B), -1, *grad_B.shape[grad_B.dim() - dims :]).sum(1))
