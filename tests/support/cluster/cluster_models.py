"""Small models that exercise the edge cases of parallel training.

They cover a vocabulary of 67, dropout, tied weights, adapters, batch normalization and an uneven last batch. Models use
float64 unless stated otherwise.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

import torch
import torch.nn.functional as F  # noqa: N812
from foedus.client_sdk.tasks.torch_task import TorchTask
from torch import Tensor, nn
from torch.utils.data import default_collate

VOCABULARY, DIM, HEADS, LAYERS, SEQUENCE = 67, 16, 4, 2, 10
NUM_BLOCKS = LAYERS + 3  # with embedding, norm and head
CLASSES = 5
ADAPTED = ("q", "v", "o", "up", "down")


class Embed(nn.Module):
    """Token and position embeddings."""

    def __init__(self) -> None:
        super().__init__()
        self.token = nn.Embedding(VOCABULARY, DIM)
        self.position = nn.Embedding(SEQUENCE, DIM)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.token(tokens) + self.position(torch.arange(tokens.shape[1], device=tokens.device)[None])


class Block(nn.Module):
    """Attention and a two-layer network, each with dropout, one of them on what tensor parallelism spreads."""

    def __init__(self, dropout: float, attention_dropout: float) -> None:
        super().__init__()
        self.attention_dropout = attention_dropout
        self.norm1, self.norm2 = nn.LayerNorm(DIM), nn.LayerNorm(DIM)
        self.q, self.k, self.v = (nn.Linear(DIM, DIM, bias=False) for _ in range(3))
        self.o = nn.Linear(DIM, DIM)
        self.up, self.down = nn.Linear(DIM, 4 * DIM), nn.Linear(4 * DIM, DIM)
        self.dropout, self.p = nn.Dropout(dropout), dropout

    def forward(self, x: Tensor) -> Tensor:
        y = self.norm1(x)
        q, k, v = self.q(y), self.k(y), self.v(y)
        # Under tensor parallelism x may be a part of the sequence, and q, k and v have a part of the heads.
        batch, length, _ = q.shape
        q, k, v = (f.view(batch, length, -1, DIM // HEADS).transpose(1, 2) for f in (q, k, v))
        p = self.attention_dropout if self.training else 0.0
        attended = F.scaled_dot_product_attention(q, k, v, dropout_p=p, is_causal=True)
        x = x + self.dropout(self.o(attended.transpose(1, 2).reshape(batch, length, -1)))
        hidden = F.dropout(F.gelu(self.up(self.norm2(x))), self.p, self.training)
        return x + self.down(hidden)


class Adapted(nn.Module):
    """A linear layer with a low-rank adapter, named as peft names them; only the adapter trains."""

    def __init__(self, base: nn.Linear, dropout: float, rank: int = 2) -> None:
        super().__init__()
        self.base_layer = base
        self.lora_dropout = nn.ModuleDict({"default": nn.Dropout(dropout) if dropout else nn.Identity()})
        self.lora_A = nn.ModuleDict({"default": nn.Linear(base.in_features, rank, bias=False)})
        self.lora_B = nn.ModuleDict({"default": nn.Linear(rank, base.out_features, bias=False)})
        nn.init.normal_(self.lora_B["default"].weight, std=0.1)

    def forward(self, x: Tensor) -> Tensor:
        adapted = self.lora_B["default"](self.lora_A["default"](self.lora_dropout["default"](x)))
        return self.base_layer(x) + 2.0 * adapted


class Wrapper(nn.Module):
    """Hands on to the module inside, as the two do that peft puts around a model."""

    def __init__(self, name: str, inner: nn.Module) -> None:
        super().__init__()
        self.add_module(name, inner)

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        (inner,) = self.children()
        return inner(*args, **kwargs)


class Transformer(nn.Module):
    """Embedding, blocks, norm and head: the composition of its children."""

    def __init__(self, dropout: float = 0.0, tied: bool = False, attention_dropout: float = 0.0) -> None:
        super().__init__()
        self.embed = Embed()
        self.layers = nn.ModuleList(Block(dropout, attention_dropout) for _ in range(LAYERS))
        self.norm = nn.LayerNorm(DIM)
        self.head = nn.Linear(DIM, VOCABULARY, bias=False)
        if tied:
            self.head.weight = self.embed.token.weight

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.embed(tokens)
        for layer in self.layers:
            x = layer(x)
        return self.head(self.norm(x))


def adapted_transformer(first: int = 0, dropout: float = 0.0) -> nn.Module:
    """Frozen but for adapters (LoRA) in the blocks from ``first`` on, and wrapped as by peft."""
    model = Transformer().requires_grad_(False)
    for layer in list(model.layers)[first:]:
        for name in ADAPTED:
            setattr(layer, name, Adapted(getattr(layer, name), dropout))
    return Wrapper("base_model", Wrapper("model", model))


def cnn(dropout: float = 0.0, *, grouped: bool = False) -> nn.Module:
    """Convolutions with batch normalization, one of them with a cumulative average; or normed by groups of channels."""
    return nn.Sequential(
        nn.Conv2d(1, 6, 3),
        nn.GroupNorm(2, 6) if grouped else nn.BatchNorm2d(6),
        nn.ReLU(),
        nn.Conv2d(6, 7, 3),
        nn.GroupNorm(7, 7) if grouped else nn.BatchNorm2d(7, momentum=None),
        nn.ReLU(),
        nn.Dropout(dropout),
        nn.Flatten(),
        nn.Linear(7 * 16, CLASSES),
    )


class Counting(nn.Module):
    """Buffers of its own, which it does not change but sets anew."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(64, CLASSES)
        self.register_buffer("seen", torch.zeros((), dtype=torch.int64))
        self.register_buffer("mean", torch.zeros(64))

    def forward(self, images: Tensor) -> Tensor:
        x = images.flatten(1)
        if self.training:
            self.seen = self.seen + len(x)
            self.mean = 0.9 * self.mean + 0.1 * x.detach().mean(0)
        return self.layer(x - self.mean)


class Words(nn.Module):
    """Nothing but integers: the words, and which of them count."""

    def forward(self, tokens: Tensor) -> tuple[Tensor, Tensor]:
        return tokens, tokens % 3 > 0


class Looked(nn.Module):
    """An embedding; which words count comes along."""

    def __init__(self) -> None:
        super().__init__()
        self.table = nn.Embedding(VOCABULARY, DIM)

    def forward(self, tokens: Tensor, counting: Tensor) -> tuple[Tensor, Tensor]:
        return self.table(tokens), counting


class Counted(nn.Module):
    """A layer on the words that count."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(DIM, DIM)

    def forward(self, x: Tensor, counting: Tensor) -> Tensor:
        return x + self.layer(x).tanh() * counting[..., None]


class Worded(nn.Module):
    """Integers alone leave its first child, and come along with what the second one gives."""

    def __init__(self) -> None:
        super().__init__()
        self.words, self.looked, self.counted = Words(), Looked(), Counted()
        self.head = nn.Linear(DIM, VOCABULARY)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.head(self.counted(*self.looked(*self.words(tokens))))


class Cut(nn.Module):
    """A layer that lets no gradient through."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(8, 8)

    def forward(self, x: Tensor) -> Tensor:
        return self.layer(x.detach()).tanh()


ModelName = Literal[
    "transformer",
    "dropout",
    "attention-dropout",
    "tied",
    "tied-dropout",
    "adapted",
    "adapted-dropout",
    "late-adapted",
    "ragged",
    "integers",
    "cnn",
    "cnn-dropout",
    "cnn-grouped",
    "cnn-counting",
    "cnn-cut",
]


def build(name: ModelName) -> nn.Module:
    """One of the models, in float64."""
    made: dict[str, Any] = {
        "transformer": Transformer,
        "dropout": lambda: Transformer(dropout=0.1),
        "attention-dropout": lambda: Transformer(dropout=0.1, tied=True, attention_dropout=0.2),
        "tied": lambda: Transformer(tied=True),
        "tied-dropout": lambda: Transformer(dropout=0.1, tied=True),
        "adapted": adapted_transformer,
        "adapted-dropout": lambda: adapted_transformer(dropout=0.1),
        "late-adapted": lambda: adapted_transformer(first=LAYERS - 1),
        "cnn": cnn,
        "cnn-grouped": lambda: cnn(grouped=True),
        "ragged": Transformer,
        "integers": Worded,
        "cnn-cut": lambda: nn.Sequential(nn.Flatten(), nn.Linear(64, 8), Cut(), nn.Linear(8, CLASSES)),
        "cnn-dropout": lambda: cnn(0.2),
        "cnn-counting": lambda: nn.Sequential(Counting(), nn.Linear(CLASSES, CLASSES)),
    }
    return made[name]().double()


@dataclass(frozen=True)
class Rows:
    """Examples that are functions of their index."""

    inputs: Tensor
    targets: Tensor

    def __len__(self) -> int:
        return len(self.inputs)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        return self.inputs[index], self.targets[index]


def tokens(num_examples: int = 22) -> Rows:
    """Random text to continue."""
    drawn = torch.randint(0, VOCABULARY, (num_examples, SEQUENCE + 1), generator=torch.Generator().manual_seed(5))
    return Rows(drawn[:, :-1], drawn[:, 1:])


def images(num_examples: int = 22) -> Rows:
    """Random 8 x 8 images with random classes."""
    generator = torch.Generator().manual_seed(6)
    inputs = torch.randn((num_examples, 1, 8, 8), generator=generator, dtype=torch.float64)
    return Rows(inputs, torch.randint(0, CLASSES, (num_examples,), generator=generator))


def token_loss(model: Any, batch: Any) -> Tensor:
    """Mean cross entropy of the next token."""
    return F.cross_entropy(model(batch[0]).flatten(0, 1), batch[1].flatten())


def class_loss(model: Any, batch: Any) -> Tensor:
    """Mean cross entropy of the class."""
    return F.cross_entropy(model(batch[0]), batch[1])


def shortened(examples: list[Any]) -> tuple[Tensor, Tensor]:
    """A batch whose length hangs on its first example."""
    length = SEQUENCE - int(examples[0][0][0]) % 3
    inputs, targets = default_collate(examples)
    return inputs[:, :length], targets[:, :length]


def task(name: ModelName, num_examples: int = 22) -> TorchTask:
    """A task that trains one of the models."""
    is_image = name.startswith("cnn")
    return TorchTask(
        name=name,
        model=lambda: build(name),
        loss=class_loss if is_image else token_loss,
        train_data=lambda: (images if is_image else tokens)(num_examples),
        test_data=lambda: (images if is_image else tokens)(7),
        evaluation_batch_size=4,
        collate=shortened if name == "ragged" else default_collate,
        tensor_parallel={"8": "vocabulary"} if is_image else None,
    )
