"""A small character-level GPT with pre-norm blocks and learned positions (Radford et al. 2019).

The model has no distributed code. Attention infers the number of heads from the tensor width, so that it also works
under tensor parallelism.

Shape suffixes: B batch, S positions, H heads, W head width, E model width, V vocabulary size.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn.functional import dropout, gelu, scaled_dot_product_attention


class Embedding(nn.Module):
    """Character and position embeddings: int64 (B, S) to (B, S, E)."""

    def __init__(self, alphabet: int, length: int, width: int) -> None:
        super().__init__()
        self.character = nn.Embedding(alphabet, width)
        self.position = nn.Embedding(length, width)

    def forward(self, characters_BS: Tensor) -> Tensor:
        positions_S = torch.arange(characters_BS.shape[1], device=characters_BS.device)
        embedded_BSE: Tensor = self.character(characters_BS) + self.position(positions_S)
        return embedded_BSE


class Attention(nn.Module):
    """Causal multi-head self-attention."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.head_width = width // heads
        self.query, self.key, self.value = (nn.Linear(width, width, bias=False) for _ in range(3))
        self.out = nn.Linear(width, width, bias=False)

    def forward(self, x_BSE: Tensor) -> Tensor:
        query_BHSW, key_BHSW, value_BHSW = (
            projection(x_BSE).unflatten(-1, (-1, self.head_width)).transpose(1, 2)
            for projection in (self.query, self.key, self.value)
        )
        attended_BHSW = scaled_dot_product_attention(query_BHSW, key_BHSW, value_BHSW, is_causal=True)
        mixed_BSE: Tensor = self.out(attended_BHSW.transpose(1, 2).flatten(-2))
        return mixed_BSE


class Block(nn.Module):
    """A transformer block: attention followed by a two-layer MLP."""

    def __init__(self, width: int, heads: int, dropped: float) -> None:
        super().__init__()
        self.dropped = dropped
        self.before_attention, self.before_layers = nn.LayerNorm(width), nn.LayerNorm(width)
        self.attention = Attention(width, heads)
        self.up, self.down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)

    def forward(self, x_BSE: Tensor) -> Tensor:
        x_BSE = x_BSE + dropout(self.attention(self.before_attention(x_BSE)), self.dropped, self.training)
        mlp_BSE = self.down(gelu(self.up(self.before_layers(x_BSE))))
        return x_BSE + dropout(mlp_BSE, self.dropped, self.training)


class CharacterGPT(nn.Module):
    """A GPT that returns next-character logits: int64 (B, S) to (B, S, V)."""

    def __init__(
        self,
        alphabet: int,
        *,
        length: int = 64,
        width: int = 64,
        heads: int = 4,
        depth: int = 4,
        dropped: float = 0.1,
    ) -> None:
        super().__init__()
        self.embedding = Embedding(alphabet, length, width)
        self.blocks = nn.ModuleList(Block(width, heads, dropped) for _ in range(depth))
        self.norm = nn.LayerNorm(width)
        self.head = nn.Linear(width, alphabet, bias=False)

    def forward(self, characters_BS: Tensor) -> Tensor:
        x_BSE = self.embedding(characters_BS)
        for block in self.blocks:
            x_BSE = block(x_BSE)
        logits_BSV: Tensor = self.head(self.norm(x_BSE))
        return logits_BSV
