"""The task and the parallelised model that a rank keeps between the consecutive private rounds of a run."""

from __future__ import annotations

from ....models.layout import Layout
from ...dpsgd.gradients.model_state import ModelState
from ...tasks.torch_task import TorchTask
from .sharded import ShardedModel


class ResidentModel:
    """A parallelised model without optimizers, and its state before the first round."""

    def __init__(self, task: TorchTask, model: ShardedModel, layout: Layout) -> None:
        self.task = task
        self.model = model
        self.layout = layout
        self._state = ModelState(*model.parts, parameters=False)

    def reset(self) -> None:
        """Remove a round's gradients, hooks and other state. The next round loads the weights."""
        self._state.restore()
        for part in self.model.parts:
            part.zero_grad()
