"""Find the trainable values that get no gradient by construction. DP-SGD discards their noisy sums.

``padding_idx`` declares a row of them. A trial withdraws the declaration if the table has another use, such as an
output layer. The server sees the outcome, so the trial has synthetic examples and random trainable weights.
"""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils.parametrizations import _OrthMaps
from torch.nn.utils.parametrize import ParametrizationList
from torch.overrides import TorchFunctionMode

from ....errors import CannotLearn, ConfigError
from ....plan import ExamplePrivacy
from ...training.loading import Batches
from ..gradients.provenance import list_inputs, list_tensors
from ..loss.losses import Losses
from ..paths.clipper import trainable_parameters
from ..runner import Runner
from .doubts import note_doubts
from .passes import open_passes, read_templates, trial_mode
from .probe import randomize

_Table = nn.Embedding | nn.EmbeddingBag

_LOOKUPS = (functional.embedding, functional.embedding_bag)
# The operations of a weight penalty, which have no gradient in a row of zeros.
_PENALTIES = frozenset({"abs", "square", "pow", "__pow__", "norm", "linalg_norm", "linalg_vector_norm"})
_VALUE_READS = frozenset({"__bool__", "__int__", "__float__", "__contains__", "item", "tolist", "numpy", "nonzero"})


def find_fixed_values(runner: Runner, losses: Losses, data: Batches, privacy: ExamplePrivacy) -> dict[str, Tensor]:
    """Return the coordinates of the values by parameter name, like ``nonzero``. On a cluster, the call is collective.

    Raises:
        ConfigError: the noise is shared, and would destroy an orthogonal weight.
    """
    signs = _find_householder_signs(runner.model)
    if privacy.noise != "shared":
        return signs | find_padding_rows(runner, losses, data)
    if signs:
        raise ConfigError(
            f"shared noise would destroy the signs that the orthogonal parametrization keeps in {next(iter(signs))!r}",
            hint='pass orthogonal_map="cayley", or set privacy.noise = "local"',
        )
    if privacy.tune != "auto" and _find_padded_tables(runner.model):
        note_doubts('shared noise moves the padding rows (mask the padded positions, or set privacy.tune = "auto")')
    return {}  # a site's share also protects the other sites, whose models may train these values


def _find_householder_signs(model: nn.Module) -> dict[str, Tensor]:
    """Find the diagonals that ``orthogonal`` truncates to integers. Any noise there can erase a column."""
    originals = set()
    for module in model.modules():
        if not isinstance(module, ParametrizationList):
            continue
        if getattr(module[0], "orthogonal_map", None) is _OrthMaps.householder:
            originals.add(module.original)
    shapes = {name: one.shape for name, one in trainable_parameters(model).items() if one in originals}
    return {name: torch.eye(shape[-2], shape[-1]).expand(shape).nonzero() for name, shape in shapes.items()}


def find_padding_rows(runner: Runner, losses: Losses, data: Batches) -> dict[str, Tensor]:
    """Return the part of ``find_fixed_values`` that lies in embeddings."""
    tables = _find_padded_tables(runner.model)
    if not tables:
        return {}
    uses = _TableUses(tables, losses)
    has_finished = _run_trial(runner, uses, data)
    may_have_skipped = runner.any(uses.reads_values or not has_finished)
    rows = {}
    for name, table in tables.items():
        if runner.any(name in uses.trained):
            continue
        if may_have_skipped and _may_use_weight(runner.model, table):
            continue
        rows[name] = torch.tensor([(table.padding_idx, column) for column in range(table.weight.shape[1])])
    return rows


def _find_padded_tables(model: nn.Module) -> dict[str, _Table]:
    """Return the trainable embeddings for which every module that holds the weight has the same padding row."""
    holders: Counter[Tensor] = Counter()
    padded: Counter[tuple[Tensor, int]] = Counter()
    tables = {}
    for module in model.modules():
        own = dict(module.named_parameters(recurse=False))
        holders.update(own.values())
        weight = own.get("weight")
        if isinstance(module, _Table) and module.padding_idx is not None and weight is not None:
            padded[weight, module.padding_idx] += 1
            tables[weight] = module
    agreed = {weight for (weight, _), count in padded.items() if count == holders[weight]}
    return {name: tables[weight] for name, weight in trainable_parameters(model).items() if weight in agreed}


def _run_trial(runner: Runner, uses: _TableUses, data: Batches) -> bool:
    """Try synthetic examples until one does not raise, and return whether there was one."""
    with trial_mode(runner, data), suppress(CannotLearn):
        passes = open_passes(runner, uses.losses, data)
        passes.losses = cast("Losses", uses.compute_losses)
        try:
            for template in read_templates(data, runner.any):
                for load in template.list_singles():
                    randomize(trainable_parameters(runner.model), data.device)
                    if not runner.any(passes.run(load).error is not None):
                        return True
        finally:
            passes.state.restore()
    return False


def _may_use_weight(model: nn.Module, table: _Table) -> bool:
    """Return whether the ``forward`` of a module that contains the table accesses any ``weight`` directly."""
    for module in model.modules():
        if module is table or table not in module.modules():
            continue
        code = getattr(inspect.unwrap(module.forward), "__code__", None)
        if code is not None and "weight" in code.co_names:
            return True
    return False


class _TableUses(TorchFunctionMode):
    """Records the operations on embedding tables.

    Attributes:
        trained: The tables with an operation that can give the padding row a gradient.
        reads_values: Whether the task has read a tensor's values, and so may take other branches on real examples.
    """

    def __init__(self, tables: Mapping[str, _Table], losses: Losses) -> None:
        super().__init__()
        self._tables, self.losses = tables, losses
        self.trained: set[str] = set()
        self.reads_values = False

    def compute_losses(self, model: Any, batch: Any, size: int) -> Tensor:
        with self:
            return self.losses(model, batch, size)

    def __torch_function__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, operation = kwargs or {}, getattr(func, "__name__", "")
        self.reads_values |= operation in _VALUE_READS
        result = func(*args, **kwargs)
        if operation in _PENALTIES or not any(one.requires_grad for one in list_tensors([result])):
            return result
        inputs = list_inputs(operation, args, kwargs)
        for name, table in self._tables.items():
            if func in _LOOKUPS and kwargs.get("padding_idx") == table.padding_idx:
                continue
            if any(one is table.weight for one in inputs):  # looked up here, because FSDP2 swaps the parameter
                self.trained.add(name)
        return result
