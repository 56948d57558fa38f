"""The parts of a model that DP-SGD tuning and agreement weighting treat separately."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import groupby, pairwise, permutations

from .layout import Layout, Role, names

# Weights are identified by their positions among the trainable tensors.
MAX_PADDING_ROWS = 256
_PADDING = r",pad=([0-9]{1,6}):([0-9]{1,9})"
# A head that is a convolution or has no bias.
OTHER_HEAD = re.compile(r",last=([0-9]{0,6})")
_LAYERS = r"head=([0-9]{0,6}),first=([0-9]{0,6})(,lora)?"
# Suffixes: round 1 measures the inputs of the first layer or the targets; a head without a bias has a log loss.
INPUTS, TARGETS, LOG_LOSS = ",inputs", ",targets", ",log-loss"
_SUFFIXES = f"(?:{INPUTS})?(?:{TARGETS})?(?:{LOG_LOSS})?"
ENCODING = f"{_LAYERS}(?:{OTHER_HEAD.pattern})?(?:{_PADDING}){{0,{MAX_PADDING_ROWS}}}{_SUFFIXES}"
MAX_SCALED_INPUTS, MAX_SCALED_TARGETS = 256, 32
MAX_SCALED_VALUES = 1 << 27  # of a model, which a cluster must also run in one process
UNCLEAR = "head=,first="
DEBIASED = ",debiased"  # the suffix with which the server selects debiased clipping
SMALL_NETWORK_VALUES = 50_000
FEW_OUTPUTS = 2  # a logit, two classes, or a location and a scale


@dataclass(frozen=True, slots=True)
class Layer:
    """A linear layer or a 1x1 convolution with ``width`` inputs. ``bias`` is "" if it has no trainable one."""

    weight: str
    bias: str
    width: int

    @property
    def path(self) -> str:
        """The name of the layer's module."""
        return self.weight.rpartition(".")[0]


@dataclass(frozen=True, slots=True)
class Structure:
    """The trainable tensors of a model.

    Attributes:
        head: The linear layer that ends the model, if there is one.
        body: All other tensors, such as hidden layers and LoRA matrices.
        first: The first linear layer of the body, if there is one.
        has_frozen_part: Whether the model has frozen tensors, which marks it as pretrained.
        is_observed: Whether the sites have observed the structure. Otherwise it is guessed from the layout.
        has_only_adapters: Whether they have observed that all trainable tensors are low-rank adapters.
        is_debiased: Whether the run removes the bias of clipping, which needs a head with a bias.
        is_small_network: Whether such a run trains all of a small network that predicts one outcome.
        num_outputs: The number of the head's outputs in such a run.
        scaled: The first layer, or a head without one, if round 1 measures the scale of its inputs.
        num_targets: The number of the head's outputs, if round 1 measures the scale of their targets.
        infers_error: Whether a run that removes the bias of clipping reads the error from a log loss instead.
    """

    head: Layer | None
    body: tuple[str, ...]
    first: Layer | None
    has_frozen_part: bool
    is_observed: bool = False
    has_only_adapters: bool = False
    is_debiased: bool = False
    is_small_network: bool = False
    num_outputs: int = 0
    scaled: Layer | None = None
    num_targets: int = 0
    infers_error: bool = False

    @property
    def num_measured(self) -> int:
        """The number of inputs and targets whose scale round 1 measures."""
        return (self.scaled.width if self.scaled else 0) + self.num_targets

    @property
    def layers(self) -> tuple[Layer, ...]:
        """The layers whose inputs are centred. That needs a bias."""
        return tuple(layer for layer in (self.first, self.head) if layer is not None and layer.bias)

    @property
    def has_bias(self) -> bool:
        """Whether there is a head with a bias, whose gradient is a record's error."""
        return self.head is not None and bool(self.head.bias)

    @property
    def is_lora_only(self) -> bool:
        """Whether LoRA matrices are all that trains, as in a language model."""
        if self.head is not None or not self.has_frozen_part:
            return False
        if self.is_observed:
            return self.has_only_adapters
        return all("lora" in name.lower() for name in self.body)

    @property
    def groups(self) -> dict[str, tuple[str, ...]]:
        """The tensors that share a clip norm and a learning rate, by group: "body", "head" and its "bias"."""
        groups = {"body": self.body} if self.body else {}
        head = {"head": self.head.weight, "bias": self.head.bias} if self.head else {}
        return groups | {group: (name,) for group, name in head.items() if name}


def find_structure(layout: Layout) -> Structure:
    """Return the structure that the layout carries. Without one, guess it from the order and names of the tensors.

    Any text in ``layout.structure`` gives groups that partition the trainable tensors, so a site need not trust it.
    """
    tensors, layers = names(layout.of(Role.TRAINABLE)), list_linear_layers(layout)
    is_lora = False
    if match := re.fullmatch(ENCODING, layout.structure.removesuffix(DEBIASED)):
        head = layers.pop(int(match[1] or -1), None) or list_other_heads(layout).get(int(match[4] or -1))
        first = layers.get(int(match[2] or -1))
        is_lora = bool(match[3])
    else:
        head = layers.pop(len(tensors) - 2, None)
        first = next(iter(layers.values()), None)
    body = tuple(name for name in tensors if head is None or name not in (head.weight, head.bias))
    structure = Structure(head, body, first, bool(layout.of(Role.FROZEN)), match is not None, is_lora)
    if match is None:
        return structure
    num_outputs = next((tensor.size for tensor in layout.tensors if head and tensor.name == head.bias), 0)
    if INPUTS in layout.structure and not structure.has_frozen_part and not layout.num_columns:
        narrow = (layer for layer in structure.layers[:1] if layer.width <= MAX_SCALED_INPUTS)
        structure = replace(structure, scaled=next(narrow, None))
    if TARGETS in layout.structure and num_outputs <= MAX_SCALED_TARGETS:
        structure = replace(structure, num_targets=num_outputs)
    if not layout.structure.endswith(DEBIASED):
        return structure
    if not num_outputs:
        return replace(structure, infers_error=LOG_LOSS in layout.structure)
    is_small = layout.num_trainable <= SMALL_NETWORK_VALUES and num_outputs <= FEW_OUTPUTS
    is_network = bool(body) and not structure.has_frozen_part
    return replace(structure, is_debiased=True, is_small_network=is_small and is_network, num_outputs=num_outputs)


def encode_structure(layout: Layout, head: Layer | None, first: Layer | None, *, is_lora: bool = False) -> str:
    """Return the text for ``Layout.structure``."""
    positions: dict[Layer | None, int] = {layer: index for index, layer in list_linear_layers(layout).items()}
    other = "".join(f",last={index}" for index, layer in list_other_heads(layout).items() if layer == head)
    if head is not None and not head.bias and len(layout.of(Role.TRAINABLE)) > 1 and not layout.of(Role.FROZEN):
        other = ",last="  # without centring, a whole network learns better as one group
    return f"head={positions.get(head, '')},first={positions.get(first, '')}{',lora' * is_lora}{other}"


def encode_padding_rows(layout: Layout, rows: Mapping[str, int]) -> str:
    """Return the suffix of ``Layout.structure`` for embeddings' padding rows, which are given by tensor name."""
    tensors = names(layout.of(Role.TRAINABLE))
    parts = [f",pad={index}:{rows[name]}" for index, name in enumerate(tensors) if name in rows]
    return "".join(parts[:MAX_PADDING_ROWS])


def list_padding_rows(layout: Layout) -> dict[str, int]:
    """Return the rows that ``encode_padding_rows`` has encoded, without any that the model lacks."""
    stated = {int(index): int(row) for index, row in re.findall(_PADDING, layout.structure)}
    tables = {index: one for index, one in enumerate(layout.of(Role.TRAINABLE)) if len(one.shape) == 2}
    return {one.name: stated[index] for index, one in tables.items() if stated.get(index, math.inf) < one.shape[0]}


def list_linear_layers(layout: Layout) -> dict[int, Layer]:
    """Return the pairs of tensors that could be an ``nn.Linear``, by the weight's position."""
    layers = {}
    for index, (weight, bias) in enumerate(pairwise(layout.of(Role.TRAINABLE))):
        prefix = weight.name.removesuffix("weight")
        is_linear = len(weight.shape) == 2 and bias.shape == weight.shape[:1] and weight.size > 0
        if is_linear and (weight.name, bias.name) == (f"{prefix}weight", f"{prefix}bias"):
            layers[index] = Layer(weight.name, bias.name, weight.shape[1])
    return layers


def list_other_heads(layout: Layout) -> dict[int, Layer]:
    """Return the possible 1x1 convolutions and linear layers without a bias, by the weight's position."""
    tensors, layers = layout.of(Role.TRAINABLE), {}
    shapes = {tensor.name: tensor.shape for tensor in tensors}
    for index, weight in enumerate(tensors):
        is_matrix = len(weight.shape) > 1 and 0 < weight.size == math.prod(weight.shape[:2])
        bias = weight.name.removesuffix("weight") + "bias"
        has_bias = shapes.get(bias) == weight.shape[:1]
        if is_matrix and weight.name.endswith("weight") and (len(weight.shape) > 2 or not has_bias):
            layers[index] = Layer(weight.name, bias if has_bias else "", weight.shape[1])
    return layers


def has_only_factors(layout: Layout) -> bool:
    """Return whether each trainable tensor is a factor of a low-rank product with the shape of a frozen matrix."""
    shapes = {one: (one.shape[0], math.prod(one.shape[1:])) for one in layout.tensors if len(one.shape) > 1}
    frozen = {shape for tensor, shape in shapes.items() if tensor.role is Role.FROZEN}
    frozen |= {(columns, rows) for rows, columns in frozen}
    factors = set()
    for (rows, rank), (inner, columns) in permutations(set(shapes.values()), 2):
        if rank == inner < min(rows, columns) and (rows, columns) in frozen:
            factors |= {(rows, rank), (rank, columns)}
    return all(shapes.get(tensor) in factors for tensor in layout.of(Role.TRAINABLE))


def count_group_tensors(layout: Layout) -> tuple[int, ...]:
    """Return the number of tensors in each group of a robust rule. A head in the middle splits the body in two."""
    return tuple(map(len, _split_sizes(layout)))


def count_group_values(layout: Layout) -> tuple[int, ...]:
    """Return the number of values in each group of ``count_group_tensors``."""
    return tuple(map(sum, _split_sizes(layout)))


def _split_sizes(layout: Layout) -> list[list[int]]:
    groups = {name: group for group, members in find_structure(layout).groups.items() for name in members}
    spans = groupby(layout.of(Role.TRAINABLE), lambda tensor: groups[tensor.name])
    return [[tensor.size for tensor in span] for _, span in spans]
