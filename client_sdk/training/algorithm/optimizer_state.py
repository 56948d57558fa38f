"""Keep a PyTorch optimizer's state in the site state, for ``training.keep_optimizer_state``.

Under DP-SGD the state is a function of noisy gradients that the ledger was charged for, so using it costs no privacy.
The state store never passes state from training without DP-SGD to training with it.
"""

from __future__ import annotations

import io
import logging
import pickle
from collections.abc import Mapping

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from ....core.logs import log_event
from ....errors import ConfigError
from ....models.site_state import SiteState

log = logging.getLogger(__name__)

GROUP = "optimizer"


class KeptOptimizer:
    """A new optimizer that continues from the site's last counted update.

    Args:
        optimizer: The optimizer, before its first step.
        weights: The tensors that it updates, by name.
        state: The job's site state.
    """

    def __init__(self, optimizer: Optimizer, weights: Mapping[str, Tensor], state: SiteState) -> None:
        self._optimizer, self._state = optimizer, state
        self._settings = _describe_settings(optimizer, weights)

    def restore(self) -> None:
        """Load the kept state, if any. Lost state, or that of another optimizer, only causes a warning.

        Raises:
            ConfigError: The state holds objects that cannot be loaded safely.
        """
        if not (stored := self._state.get(GROUP, exact=False)):
            return
        if stored["settings"].tobytes() != self._settings:
            log_event(log, "site_state_lost", logging.WARNING, group=GROUP, reason="the task's optimizer has changed")
            return
        try:
            saved = torch.load(io.BytesIO(stored["state"].data), map_location="cpu", weights_only=True)
        except pickle.UnpicklingError:
            raise ConfigError(
                f"the state of {type(self._optimizer).__name__} holds objects other than tensors, numbers and strings, "
                "which cannot be kept between rounds; remove training.keep_optimizer_state"
            ) from None
        self._optimizer.load_state_dict(saved)

    def save(self) -> None:
        """Stage the optimizer's state, which takes effect if this job's update is counted."""
        content = io.BytesIO()
        torch.save(self._optimizer.state_dict(), content)
        parts = {"settings": memoryview(self._settings), "state": content.getbuffer()}
        self._state.put(GROUP, {name: np.frombuffer(part, np.uint8) for name, part in parts.items()})


def _describe_settings(optimizer: Optimizer, weights: Mapping[str, Tensor]) -> bytes:
    """Describe a new optimizer, because ``load_state_dict`` matches by position and overwrites hyperparameters.

    The learning rate is left out: the schedule sets it before every step.
    """
    names = {weight: name for name, weight in weights.items()}
    groups = [
        (
            [names[weight] for weight in group["params"]],
            sorted(
                (key, value)
                for key, value in group.items()
                if key != "lr" and isinstance(value, int | float | str | tuple) and value
            ),
        )
        for group in optimizer.param_groups
    ]
    return repr((type(optimizer).__name__, groups)).encode()
