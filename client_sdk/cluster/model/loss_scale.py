"""The loss scale that float16 needs."""

from __future__ import annotations

from ....errors import InvalidUpdate

GROWTH_STEPS = 2000


class LossScale:
    """Keeps float16 gradients above underflow: the loss is multiplied by a power of two, gradients divided by it.

    The scale halves after a step with a gradient that is not finite, which is then not taken though it counts as one of
    the plan's, and doubles after ``GROWTH_STEPS`` good ones (Micikevicius et al. 2018, section 3.2). Whether a gradient
    was finite is read off the norm over all axes, so every rank has the same scale in every layout.
    """

    def __init__(self, scale: float = 2.0**16) -> None:
        self.scale = scale
        self._good_steps = 0

    def update(self, finite: bool) -> None:
        """Adapt to whether all gradients of a step were finite.

        Raises:
            InvalidUpdate: they are not even with a scale of 1, so that no step would ever be taken.
        """
        if not finite and self.scale <= 1.0:
            raise InvalidUpdate(
                "float16 gradients are not finite even without a loss scale",
                hint='choose precision = "bf16", a lower learning rate, or look for broken examples in the data',
            )
        if not finite:
            self.scale, self._good_steps = max(1.0, self.scale / 2), 0
            return
        self._good_steps += 1
        if self._good_steps == GROWTH_STEPS:
            self.scale, self._good_steps = self.scale * 2, 0

    def state_dict(self) -> dict[str, float | int]:
        """What a checkpoint keeps."""
        return {"scale": self.scale, "good_steps": self._good_steps}

    def load_state_dict(self, state: dict[str, float | int]) -> None:
        """Go on from what ``state_dict`` gave."""
        self.scale, self._good_steps = float(state["scale"]), int(state["good_steps"])
