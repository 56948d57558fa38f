"""PyTorch's optimizers without their support for ``torch.compile``, whose import takes 1.2 CPU seconds.

foedus never compiles an optimizer's step. The classes keep PyTorch's names, which identify saved optimizer state.
"""

from __future__ import annotations

from inspect import unwrap

import torch
from torch import optim


class EagerOptimizer(optim.Optimizer):
    """An optimizer whose methods do not import ``torch._dynamo``."""

    add_param_group = unwrap(optim.Optimizer.add_param_group)
    zero_grad = unwrap(optim.Optimizer.zero_grad)
    state_dict = unwrap(optim.Optimizer.state_dict)
    load_state_dict = unwrap(optim.Optimizer.load_state_dict)


class SGD(optim.SGD, EagerOptimizer):
    """``torch.optim.SGD``."""

    step = torch.no_grad()(unwrap(optim.SGD.step))


class Adam(optim.Adam, EagerOptimizer):
    """``torch.optim.Adam``."""

    step = torch.no_grad()(unwrap(optim.Adam.step))


class AdamW(optim.AdamW, EagerOptimizer):
    """``torch.optim.AdamW``."""

    step = torch.no_grad()(unwrap(optim.AdamW.step))


class LBFGS(optim.LBFGS, EagerOptimizer):
    """``torch.optim.LBFGS``."""
