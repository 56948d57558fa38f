"""Analytical cost model of a standard transformer.

Notation: h hidden size, l layers, s sequence length, V vocabulary size, B batch size, a heads, t tensor-parallel
degree.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from foedus.client_sdk.cluster.planner.model import Block
from foedus.errors import ConfigError

SECONDS_PER_DAY = 86_400


@dataclass(frozen=True, slots=True, kw_only=True)
class Transformer:
    """A ``CostModel`` of a decoder with MLP width 4h, tied embeddings and 16-bit activations.

    Attributes:
        flops_per_second: Measured matrix multiplication throughput of one device, which is well below its peak.
        trainable: Fraction of trainable parameters, far below 1 for adapters.
        flash: Use FlashAttention, which stores no s x s matrix.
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
        """Parameter count: 12lh²(1 + 13/12h + (V+s)/12lh) (Narayanan et al. 2021, arXiv 2104.04473, eq. 2)."""
        return self.layers * _layer_parameters(self.hidden) + (self.vocabulary + self.sequence) * self.hidden

    def step_flops(self, batch: int) -> float:
        """Return the FLOPs per step without recomputation: 72Bslh²(1 + s/6h + V/12lh).

        This is three quarters of arXiv 2104.04473, eq. 3, which counts a second forward pass.
        """
        layer = 24 * self.sequence * self.hidden**2 + 4 * self.sequence**2 * self.hidden
        return 3 * batch * (self.layers * layer + self._head_flops)

    def utilisation(self, batch: int, seconds: float, num_devices: int, peak: float) -> float:
        """Return the model FLOPs utilisation (MFU), given the ``peak`` FLOP/s of one device."""
        return self.step_flops(batch) / (seconds * num_devices * peak)

    def refusal(self, tp: int) -> str:
        """Return the reason why ``tp`` is unsupported, or "". Each rank needs whole attention heads."""
        return f"{self.heads} attention heads are not divisible by tp {tp}" if self.heads % tp else ""

    def blocks(self, tp: int) -> Sequence[Block]:
        """Return the costs of the embedding, the layers and the head, whose weights are tied to the embedding.

        A layer saves sh(34 + 5as/h)/t activation bytes, without the second term under FlashAttention (Korthikanti et
        al. 2022, arXiv 2205.05198, eq. 4), and all-reduces 2sh bytes twice. The head saves 6sV/t bytes.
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
    """Return the days to train P parameters on T tokens, n devices and X FLOP/s: 8TP/(nX) (arXiv 2104.04473, eq. 4)."""
    if num_devices < 1 or flops_per_second <= 0:
        raise ConfigError(f"num_devices ({num_devices}) and flops_per_second ({flops_per_second:g}) must be positive")
    return 8 * tokens * parameters / (num_devices * flops_per_second) / SECONDS_PER_DAY


def _layer_parameters(hidden: int) -> float:
    return 12 * hidden**2 + 13 * hidden
