"""Server optimizers, which apply a round's aggregated update to the global model.

An optimizer processes one block of coordinates per call, and the caller stores its state. Steps are computed in
float64. State is stored in float32, which halves its size; the relative rounding error of 6e-8 decays with β. State
passes through its stored form between all rounds, so a resumed run is bit-identical to an uninterrupted one.

Notation: w parameters, Δ aggregated update, η learning rate. The shape suffix C is the coordinates of one block.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Protocol

import numpy as np
import numpy.typing as npt

from ...plan import ServerOptimizerPlan

Block = npt.NDArray[np.float32]
Float64Block = npt.NDArray[np.float64]
States = tuple[Block, ...]


class ServerOptimizer(Protocol):
    """Interface of a server optimizer."""

    @property
    def name(self) -> str:
        """Name used in plans and stored with the optimizer's state."""
        ...

    @property
    def initial_states(self) -> tuple[float, ...]:
        """Initial fill value of each state vector. Empty for a stateless optimizer."""
        ...

    def step(self, params_C: Block, mean_C: Block, states: States) -> tuple[Block, States]:
        """Return the new parameters and states of one block, without modifying the arguments.

        A float32 overflow yields infinity or NaN, which the caller rejects.

        Args:
            params_C: Current parameters.
            mean_C: Aggregated update.
            states: One block per entry of ``initial_states``.
        """
        ...


@dataclass(frozen=True, slots=True)
class FedAvg:
    """Federated averaging: w ← w + ηΔ (McMahan et al. 2017, algorithm 1, where η = 1)."""

    name: ClassVar[str] = "fedavg"
    learning_rate: float = 1.0

    @property
    def initial_states(self) -> tuple[float, ...]:
        return ()

    def step(self, params_C: Block, mean_C: Block, states: States) -> tuple[Block, States]:
        if self.learning_rate == 1 and params_C.dtype == mean_C.dtype == np.float32:
            # float64 has over twice the digits of float32, so rounding a sum through it never changes the result.
            with np.errstate(over="ignore"):
                return params_C + mean_C, states
        return _apply_step(params_C, self.learning_rate, _to_float64(mean_C)), states


@dataclass(frozen=True, slots=True)
class FedAvgM:
    """Federated averaging with server momentum: u ← βu + Δ, w ← w + ηu (Hsu et al. 2019, section 4.2).

    Args:
        learning_rate: Server learning rate η.
        momentum: Decay β of the momentum buffer u.
    """

    name: ClassVar[str] = "fedavgm"
    learning_rate: float = 1.0
    momentum: float = 0.9

    @property
    def initial_states(self) -> tuple[float, ...]:
        """Initial value of the momentum buffer."""
        return (0.0,)

    def step(self, params_C: Block, mean_C: Block, states: States) -> tuple[Block, States]:
        """Return the new parameters and momentum buffer of one block."""
        (u_C,) = states
        new_u_C = self.momentum * _to_float64(u_C) + _to_float64(mean_C)
        return _apply_step(params_C, self.learning_rate, new_u_C), (_to_float32(new_u_C),)


@dataclass(frozen=True, slots=True)
class FedAdam:
    """Adam on the server (Reddi et al. 2021, algorithm 2), with states (m, v) and no bias correction.

    m ← β₁m + (1−β₁)Δ, v ← β₂v + (1−β₂)Δ², w ← w + ηm/(√v + τ). The first version of the paper squares m instead of Δ.
    m and v are the moment estimates, β₁ and β₂ their decay rates, and τ plays the role of Adam's ε.
    """

    name: ClassVar[str] = "fedadam"
    learning_rate: float = 0.1
    beta1: float = 0.9
    beta2: float = 0.99
    tau: float = 1e-3

    @property
    def initial_states(self) -> tuple[float, ...]:
        return (0.0, self.tau**2)

    def step(self, params_C: Block, mean_C: Block, states: States) -> tuple[Block, States]:
        square_C = np.square(_to_float64(mean_C))
        v_C = self.beta2 * _to_float64(states[1]) + (1 - self.beta2) * square_C
        return _apply_adaptive_step(params_C, mean_C, states[0], v_C, self.beta1, self.learning_rate, self.tau)


@dataclass(frozen=True, slots=True)
class FedYogi(FedAdam):
    """FedAdam with Yogi's second moment: v ← v − (1−β₂)Δ² sign(v − Δ²) (Reddi et al. 2021, algorithm 2)."""

    name: ClassVar[str] = "fedyogi"

    def step(self, params_C: Block, mean_C: Block, states: States) -> tuple[Block, States]:
        square_C = np.square(_to_float64(mean_C))
        v_C = _to_float64(states[1])
        v_C = v_C - (1 - self.beta2) * square_C * np.sign(v_C - square_C)
        return _apply_adaptive_step(params_C, mean_C, states[0], v_C, self.beta1, self.learning_rate, self.tau)


@dataclass(frozen=True, slots=True)
class FedAdagrad:
    """FedAdam with Adagrad's second moment, v ← v + Δ², and β₁ = 0 (Reddi et al. 2021, algorithm 2)."""

    name: ClassVar[str] = "fedadagrad"
    learning_rate: float = 0.1
    beta1: float = 0.0
    tau: float = 1e-3

    @property
    def initial_states(self) -> tuple[float, ...]:
        return (0.0, self.tau**2)

    def step(self, params_C: Block, mean_C: Block, states: States) -> tuple[Block, States]:
        v_C = _to_float64(states[1]) + np.square(_to_float64(mean_C))
        return _apply_adaptive_step(params_C, mean_C, states[0], v_C, self.beta1, self.learning_rate, self.tau)


_OPTIMIZERS: dict[str, type[FedAvg | FedAvgM | FedAdam | FedYogi | FedAdagrad]] = {
    kind.name: kind for kind in (FedAvg, FedAvgM, FedAdam, FedYogi, FedAdagrad)
}


def build_optimizer(plan: ServerOptimizerPlan) -> ServerOptimizer:
    """Create the optimizer that a plan specifies."""
    return _OPTIMIZERS[plan.name](**plan.model_dump(exclude={"name"}))


def _apply_adaptive_step(
    params_C: Block, mean_C: Block, m_C: Block, v_C: Float64Block, beta1: float, learning_rate: float, tau: float
) -> tuple[Block, States]:
    new_m_C = beta1 * _to_float64(m_C) + (1 - beta1) * _to_float64(mean_C)
    return _apply_step(params_C, learning_rate, new_m_C / (np.sqrt(v_C) + tau)), (
        _to_float32(new_m_C),
        _to_float32(v_C),
    )


def _apply_step(params_C: Block, learning_rate: float, direction_C: Float64Block) -> Block:
    return _to_float32(_to_float64(params_C) + learning_rate * direction_C)


def _to_float64(block_C: Block) -> Float64Block:
    return block_C.astype(np.float64)


def _to_float32(block_C: Float64Block) -> Block:
    with np.errstate(over="ignore"):
        return block_C.astype(np.float32)
