"""The parts of a model that DP-SGD tuning and agreement weighting treat separately, from its layout alone."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import pairwise

from .layout import Layout, Role


@dataclass(frozen=True, slots=True)
class Layer:
    """A linear layer with a trainable weight and bias. Its ``width`` inputs are centred."""

    weight: str
    bias: str
    width: int


@dataclass(frozen=True, slots=True)
class Structure:
    """The trainable tensors of a model.

    Attributes:
        head: The linear layer that ends the model, if there is one.
        body: All other tensors, such as hidden layers and LoRA matrices.
        first: The first linear layer of the body, if there is one.
        has_frozen_part: Whether the model has frozen tensors, which marks it as pretrained.
        is_observed: Whether the sites have observed the structure. Runs of release 0.4.0 and earlier guess it.
    """

    head: Layer | None
    body: tuple[str, ...]
    first: Layer | None
    has_frozen_part: bool
    is_observed: bool = False

    @property
    def layers(self) -> tuple[Layer, ...]:
        """The layers whose inputs are centred."""
        return tuple(layer for layer in (self.first, self.head) if layer is not None)

    @property
    def is_lora_only(self) -> bool:
        """Whether LoRA matrices are all that trains, as in a language model."""
        if self.head is not None or not self.has_frozen_part:
            return False
        return all("lora" in name.lower() for name in self.body)

    @property
    def groups(self) -> dict[str, tuple[str, ...]]:
        """The tensors that share a clip norm and a learning rate, by group: "body", "head" and its "bias"."""
        groups = {"body": self.body} if self.body else {}
        return groups | ({"head": (self.head.weight,), "bias": (self.head.bias,)} if self.head else {})


def find_structure(layout: Layout) -> Structure:
    """Divide the trainable tensors into head and body."""
    tensors, layers = layout.of(Role.TRAINABLE), []
    for weight, bias in pairwise(tensors):
        prefix = weight.name.removesuffix("weight")
        is_linear = len(weight.shape) == 2 and bias.shape == weight.shape[:1] and weight.size > 0
        if is_linear and (weight.name, bias.name) == (f"{prefix}weight", f"{prefix}bias"):
            layers.append(Layer(weight.name, bias.name, weight.shape[1]))
    head = layers.pop() if layers and layers[-1].bias == tensors[-1].name else None
    body = tuple(tensor.name for tensor in (tensors[:-2] if head else tensors))
    return Structure(head, body, layers[0] if layers else None, bool(layout.of(Role.FROZEN)))


def count_group_tensors(layout: Layout) -> tuple[int, ...]:
    """Return the number of tensors in each group. The groups are consecutive."""
    return tuple(map(len, find_structure(layout).groups.values()))


def count_group_values(layout: Layout) -> tuple[int, ...]:
    """Return the number of values in each group."""
    sizes = {tensor.name: tensor.size for tensor in layout.of(Role.TRAINABLE)}
    return tuple(sum(sizes[name] for name in names) for names in find_structure(layout).groups.values())
