"""The inputs of a module's forward pass: names, dtypes and shapes, but no values."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from .....errors import ConfigError
from ....training.batch_types import map_batch
from ....training.loading import CPU
from ...torch_task import TorchTask
from ..modules import is_instance
from .verification import summarise_error

BATCH = "batch"
INPUT_HINT = "describe each argument of forward, as in --input 'x=float32[batch,13]' (inputs= in Python)"
MAX_VALUES = 1 << 28  # in one example of an input

_DTYPES = {name: getattr(torch, name) for name in ("float32", "float64", "int64", "int32", "uint8", "bool")}
_DESCRIPTION = re.compile(r"(\w+)\[\s*((?:[1-9]\d{0,8}|[A-Za-z_]\w*)(?:\s*,\s*(?:[1-9]\d{0,8}|[A-Za-z_]\w*))*)\s*\]")
_OPTIONAL_INPUTS = ("bbox", "global_attention_mask", "pixel_values")  # of some text models
_BATCH_SIZE = 7  # unlikely to be the size of another dimension


@dataclass(frozen=True, slots=True)
class Input:
    """A tensor that the graph takes. A dimension with a name is dynamic."""

    name: str
    dtype: torch.dtype
    shape: tuple[int | str, ...]

    def describe(self) -> str:
        """Return the input as ``--input`` takes it."""
        return f"{self.name}={str(self.dtype).removeprefix('torch.')}[{','.join(map(str, self.shape))}]"


@dataclass(frozen=True, slots=True)
class Signature:
    """A call of a module, in whose arguments each tensor is replaced by the name of an ``Input``."""

    inputs: tuple[Input, ...]
    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]

    def call(self, module: nn.Module, tensors: Mapping[str, Tensor]) -> Any:
        """Call the module with tensors by input name."""

        def fill(leaf: Any) -> Any:
            return tensors[leaf] if isinstance(leaf, str) else leaf

        return module(*map_batch(fill, self.args), **map_batch(fill, dict(self.kwargs)))

    def list_dimensions(self) -> list[str]:
        """Return the names of the dynamic dimensions."""
        return list(dict.fromkeys(size for one in self.inputs for size in one.shape if isinstance(size, str)))

    def name_axes(self, axes: tuple[tuple[str, int], ...], name: str) -> Signature:
        """Return a copy in which the axes, each an input's name and an index, are one dynamic dimension."""
        inputs = []
        for one in self.inputs:
            shape = tuple(name if (one.name, axis) in axes else size for axis, size in enumerate(one.shape))
            inputs.append(replace(one, shape=shape))
        return replace(self, inputs=tuple(inputs))


def parse_signatures(module: nn.Module, descriptions: Mapping[str, str]) -> list[Signature]:
    """Return the calls that descriptions such as {"x": "float32[batch,13]"} can mean, the likeliest first."""
    inputs = tuple(_parse_input(name, text) for name, text in descriptions.items())
    by_name = {name: name for name in descriptions}
    as_keywords = Signature(inputs, (), by_name)
    if by_name.keys() <= inspect.signature(module.forward).parameters.keys():
        return [as_keywords]
    return [Signature(inputs, tuple(by_name), {}), Signature(inputs, (by_name,), {}), as_keywords]


def _parse_input(name: str, text: str) -> Input:
    match = _DESCRIPTION.fullmatch(text.strip())
    if not name or not match or match[1] not in _DTYPES:
        raise ConfigError(
            f"input {name!r} is described as {text[:80]!r}, expected DTYPE[SIZE,...] with one of {', '.join(_DTYPES)}",
            hint=INPUT_HINT,
        )
    sizes = [size.strip() for size in match[2].split(",")]
    shape = tuple(int(size) if size.isdigit() else size for size in sizes)
    num_values = 1
    for size in shape:
        num_values *= size if isinstance(size, int) else 1
    if num_values > MAX_VALUES:
        raise ConfigError(f"input {name!r} has {num_values} values per example, expected at most {MAX_VALUES}")
    return Input(name, _DTYPES[match[1]], shape)


def describe_pretrained(module: Any, tokenizer: Any, warn: Callable[[str], None]) -> dict[str, str] | None:
    """Describe the inputs of a transformers text or image model from its config, or return None for other modules."""
    base = module.get_base_model() if is_instance(module, "peft", "PeftModel") else module
    if not is_instance(base, "transformers", "PreTrainedModel"):
        return None
    config = base.config
    if base.main_input_name == "pixel_values":
        size = getattr(config, "image_size", None) or ("height", "width")
        height, width = (size, size) if isinstance(size, int) else size
        return {"pixel_values": f"float32[batch,{getattr(config, 'num_channels', 3)},{height},{width}]"}
    if base.main_input_name != "input_ids":
        return None
    names, parameters = ["input_ids", "attention_mask"], inspect.signature(base.forward).parameters
    if omitted := [name for name in _OPTIONAL_INPUTS if name in parameters]:
        warn(f"the graph does not take {' or '.join(omitted)}; if the task uses that, list all inputs with --input")
    if tokenizer is None:
        has_segments = getattr(config, "type_vocab_size", 0) > 1
    else:
        has_segments = "token_type_ids" in tokenizer.model_input_names
    if has_segments and "token_type_ids" in parameters:
        names.append("token_type_ids")
    descriptions = dict.fromkeys(names, "int64[batch,sequence]")
    if config.is_encoder_decoder and base.can_generate():
        descriptions["decoder_input_ids"] = "int64[batch,target_sequence]"
    return descriptions


class _Called(BaseException):
    """Stops a loss at its call of the model. A task's ``except Exception`` must not catch it."""


class _Withheld:
    """Replaces a value that is no tensor, such as an ID or a length, because tracing would copy it into the graph."""

    def __init__(self, name: str) -> None:
        self.name = name

    def _refuse(self, *_: Any) -> NoReturn:
        raise TypeError(f"the model uses {self.name!r}, which is not a tensor and so cannot be an input")

    __bool__ = __eq__ = __hash__ = __index__ = __float__ = __str__ = __lt__ = __gt__ = __len__ = _refuse


def observe_signature(task: TorchTask, module: nn.Module) -> Signature:
    """Return the way in which the task's loss calls the module on a batch. Only the batch dimension is dynamic.

    The call is stopped before the module runs, so no layer can keep a value of the batch.

    Raises:
        ConfigError: The data cannot be read, or the loss does not call the module with tensors.
    """
    calls = []

    def intercept(*args: Any, **kwargs: Any) -> None:
        calls.append((args, kwargs))
        raise _Called

    parameters, own_forward = inspect.signature(module.forward).parameters, vars(module).get("forward")
    batch, size = _read_batch(task)
    module.forward = intercept
    try:
        task.loss(module, batch)
    except _Called:
        pass
    except Exception as error:
        raise ConfigError(f"the task's loss raised {summarise_error(error)}", hint=INPUT_HINT) from error
    finally:
        del module.forward
        if own_forward is not None:
            module.forward = own_forward
    if not calls:
        raise ConfigError("the task's loss does not call the model's forward method", hint=INPUT_HINT)
    args, kwargs = calls[0]
    if "labels" in parameters and parameters["labels"].default is None:  # such a model then returns its loss
        kwargs.pop("labels", None)
    inputs: dict[str, Input] = {}
    names = [name for name, one in parameters.items() if one.kind is one.POSITIONAL_OR_KEYWORD]
    args = tuple(_strip(value, names[i] if i < len(names) else "input", size, inputs) for i, value in enumerate(args))
    kwargs = {name: _strip(value, name, size, inputs) for name, value in kwargs.items()}
    return Signature(tuple(inputs.values()), args, kwargs)


def _read_batch(task: TorchTask) -> tuple[Any, int]:
    """Return the first training batch and its number of examples."""
    try:
        return next(task.batches(task.train_data(), _BATCH_SIZE, CPU).with_sizes())
    except Exception as error:
        reason = "it has no examples" if isinstance(error, StopIteration) else summarise_error(error)
        raise ConfigError(
            f"the model's inputs are unknown, because the task's data cannot be read here ({reason})", hint=INPUT_HINT
        ) from error


def _strip(value: Any, name: str, batch_size: int, inputs: dict[str, Input]) -> Any:
    """Replace the tensors in an argument by their names, and add them to ``inputs``."""
    if isinstance(value, Mapping):
        return {key: _strip(child, str(key), batch_size, inputs) for key, child in value.items()}

    def strip_leaf(leaf: Any) -> Any:
        if not isinstance(leaf, Tensor):
            return leaf if leaf is None or isinstance(leaf, bool) else _Withheld(name)
        unique = name if name not in inputs else f"{name}_{len(inputs)}"
        shape: list[int | str] = list(leaf.shape)
        if batch_size in shape:
            shape[shape.index(batch_size)] = BATCH
        is_half = leaf.dtype in (torch.float16, torch.bfloat16)
        inputs[unique] = Input(unique, torch.float32 if is_half else leaf.dtype, tuple(shape))
        return unique

    return map_batch(strip_leaf, value)
