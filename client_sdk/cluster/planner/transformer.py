"""The cost of a standard transformer by closed formula.

h hidden width, l layers, s sequence length, V vocabulary, B batch, a heads, t tensor-parallel ranks.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ....errors import ConfigError
from .model import Block

SECONDS_PER_DAY = 86_400


@dataclass(frozen=True, slots=True, kw_only=True)
class Transformer:
    """A decoder with MLPs of width 4h and tied embeddings, in 16-bit activations, on devices of one kind.

    Attributes:
        flops_per_second: what a device reaches in matrix products of this width, well below its peak: measure it.
        trainable: the share of the parameters that get gradients: adapters are far below 1.
        flash: attention keeps no s x s matrix.
    """

    layers: int
    hidden: int
    heads: int
    sequence: int
    vocabulary: int
    flops_per_second: float
    trainable: float = 1.0
    flash: bool = True

    @property
    def num_parameters(self) -> float:
        """12lh²(1 + 13/12h + (V+s)/12lh) (Narayanan et al. 2021, arXiv 2104.04473, eq. 2)."""
        return self.layers * _layer_parameters(self.hidden) + (self.vocabulary + self.sequence) * self.hidden

    def step_flops(self, batch: int) -> float:
        """FLOPs of the model in one step, nothing recomputed: 72Bslh²(1 + s/6h + V/12lh).

        Three quarters of arXiv 2104.04473, eq. 3, which counts one more forward pass.
        """
        layer = 24 * self.sequence * self.hidden**2 + 4 * self.sequence**2 * self.hidden
        return 3 * batch * (self.layers * layer + self._head_flops)

    def utilisation(self, batch: int, seconds: float, num_devices: int, peak: float) -> float:
        """Model FLOPs utilisation, MFU: the share of the devices' ``peak`` FLOP/s that the step made use of."""
        return self.step_flops(batch) / (seconds * num_devices * peak)

    def refusal(self, tp: int) -> str:
        """Ranks share attention by whole heads."""
        return f"{self.heads} heads are not divisible by tp {tp}" if self.heads % tp else ""

    def blocks(self, tp: int) -> Sequence[Block]:
        """Embedding, layers, head.

        A layer keeps sh(34 + 5as/h)/t bytes, without the second term under flash attention (Korthikanti et al. 2022,
        arXiv 2205.05198, eq. 4), sums 2sh bytes twice; the head keeps 6sV/t. Its weights are the embedding's.
        """
        h, s = self.hidden, self.sequence
        rate = tp * self.flops_per_second
        output = 2 * s * h / tp
        kept = s * h * (34 + (0 if self.flash else 5 * self.heads * s / h)) / tp

        def block(name: str, parameters: float, flops: float, kept_bytes: float, exchanges: float) -> Block:
            return Block(
                name=name,
                parameters=parameters / tp,
                trained=self.trainable * parameters / tp,
                forward_seconds=flops / rate,
                backward_seconds=(1 + self.trainable) * flops / rate,  # frozen weights need no gradient of their own
                kept_bytes=kept_bytes,
                output_bytes=output,
                exchanges=exchanges,
                exchanged_bytes=2 * s * h,
            )

        layer = _layer_parameters(h)
        flops = 24 * s * h**2 + 4 * s**2 * h
        return [
            block("embedding", (self.vocabulary + s) * h, 0, output, 0),
            *(block(f"layers.{number}", layer, flops, kept, 2) for number in range(self.layers)),
            block("head", 0, self._head_flops, 6 * s * self.vocabulary / tp, 0),
        ]

    @property
    def _head_flops(self) -> float:
        return 2 * self.sequence * self.hidden * self.vocabulary


def training_days(tokens: float, parameters: float, num_devices: int, flops_per_second: float) -> float:
    """8TP/(nX): days to train P parameters on T tokens with n devices at X FLOP/s (arXiv 2104.04473, eq. 4).

    Raises:
        ConfigError: there are no devices, or they do nothing.
    """
    if num_devices < 1 or flops_per_second <= 0:
        raise ConfigError(f"{num_devices} devices at {flops_per_second:g} FLOP/s never finish")
    return 8 * tokens * parameters / (num_devices * flops_per_second) / SECONDS_PER_DAY


def _layer_parameters(hidden: int) -> float:
    return 12 * hidden**2 + 13 * hidden
