"""Convert a PyTorch module to ONNX with ``torch.onnx.export``. It is traced and verified on synthetic inputs only."""

from __future__ import annotations

import json
import logging
import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, redirect_stderr
from io import StringIO
from pathlib import Path
from typing import Any

import torch
from torch import nn

from .....core.extras import explain_imports
from .....errors import ConfigError
from .....models.interchange.matching import format_names
from ....training.loading import CPU
from ....training.rng import isolated_randomness
from ...column_check import list_column_names
from ...torch_task import BUILD_SEED, TorchTask
from .samples import Forward, find_dynamic_axes, make_cases, require_callable
from .signature import describe_pretrained, observe_signature, parse_signatures
from .verification import GRAPH, OPSET, Case, summarise_error, verify_graph

with explain_imports():
    from onnx_ir.passes.common import ClearMetadataAndDocStringPass, NameFixPass

COLUMNS_KEY = "foedus.columns"
_LIBRARIES = ("torch.", "transformers.", "peft.")  # their constants follow from a model's config


def write_torch_graph(
    module: nn.Module,
    task: TorchTask,
    folder: Path,
    inputs: Mapping[str, str] | None,
    tokenizer: Any,
    warn: Callable[[str], None],
) -> None:
    """Write the module's forward pass in evaluation mode to ``folder``, and verify it. This modifies the module.

    Raises:
        ConfigError: The inputs are unknown, the module cannot be converted, or the graph gives other outputs.
    """
    module.to(CPU).eval()
    if any(tensor.dtype in (torch.float16, torch.bfloat16) for tensor in module.parameters()):
        module.float()  # onnxruntime lacks many half-precision CPU kernels
    with isolated_randomness(BUILD_SEED, CPU), _export_settings():
        if descriptions := inputs or describe_pretrained(module, tokenizer, warn):
            forward = require_callable(module, parse_signatures(module, descriptions))
        else:
            signature = require_callable(module, [observe_signature(task, module)]).signature
            forward = Forward(module, find_dynamic_axes(module, signature))
        traced, *others = make_cases(forward)
        program = _convert(forward, traced)
    if constants := _list_own_constants(forward, program.exported_program):
        warn(
            f"the graph holds tensors that this machine's task code built, and that are not in the model file: "
            f"{format_names(constants)}; do not share it if they were computed from a site's data"
        )
    graph = program.model.graph
    for unused in [value for value in graph.inputs if not value.uses() and not value.is_graph_output()]:
        graph.inputs.remove(unused)  # such as the labels in a batch that the module takes whole
    NameFixPass()(program.model)  # an input may be named like an inner value, such as "cat"
    ClearMetadataAndDocStringPass()(program.model)  # stack traces, with this machine's paths and source lines
    for value in (*graph.inputs, *graph.initializers.values(), *(out for node in graph for out in node.outputs)):
        value.metadata_props.clear()
    if names := list_column_names(task):
        program.model.metadata_props[COLUMNS_KEY] = json.dumps(names)
    program.save(folder / GRAPH)
    del program, graph
    labels = getattr(getattr(module, "config", None), "id2label", None)
    has_labels = labels and "Classification" in type(getattr(module, "get_base_model", lambda: module)()).__name__
    verify_graph(folder, others, **({"labels": [labels[i] for i in sorted(labels)]} if labels and has_labels else {}))


def _convert(forward: Forward, case: Case) -> Any:
    inputs = forward.signature.inputs
    shapes = tuple({axis: size for axis, size in enumerate(one.shape) if isinstance(size, str)} for one in inputs)
    for layer in forward.modules():
        # Tracing max_pool1d fixes the length, but tracing its variant with indices does not.
        if type(layer) is nn.MaxPool1d and not layer.return_indices:
            layer.return_indices = True
            layer.register_forward_hook(lambda _layer, _inputs, output: output[0], prepend=True)
    try:
        with redirect_stderr(StringIO()):  # a failed trace prints its whole graph
            return torch.onnx.export(
                forward,
                tuple(torch.tensor(case.inputs[one.name]) for one in inputs),
                input_names=[one.name for one in inputs],
                output_names=list(case.outputs),
                dynamic_shapes=(shapes,),
                opset_version=OPSET,
                dynamo=True,
                verbose=False,
            )
    except Exception as error:
        cause: BaseException = error
        while cause.__cause__ is not None:
            cause = cause.__cause__
        if any(sign in str(cause) for sign in ("user-specified ranges", "Constraints violated")):
            options = " ".join(f"--input '{one.describe()}'" for one in inputs)
            raise ConfigError(
                "PyTorch cannot convert the model to ONNX, because tracing fixes the size of a dynamic dimension",
                hint=f"replace that dimension's name by its size in {options}",
            ) from error
        raise ConfigError(
            f"PyTorch cannot convert the model to ONNX: {summarise_error(cause)}",
            hint="forward must pass torch.export, so it cannot branch on a tensor's values or leave PyTorch",
        ) from error


def _list_own_constants(forward: Forward, exported: Any) -> list[str]:
    """Return the traced tensors outside the ``state_dict``, such as non-persistent buffers, except a library's own."""
    used = {node.name for node in exported.graph.nodes if node.users}
    modules, names = dict(forward.named_modules(remove_duplicate=False)), []
    for spec in exported.graph_signature.input_specs:
        constant = exported.constants.get(spec.target)
        if spec.arg.name in used and torch.is_tensor(constant) and constant.numel() > 1:
            owner = modules.get(spec.target.rpartition(".")[0])
            if not type(owner).__module__.startswith(_LIBRARIES) or type(owner) is nn.Sequential:
                names.append(spec.target.removeprefix("module."))
    return names


@contextmanager
def _export_settings() -> Iterator[None]:
    """Silence the exporter's notes, and turn off the fused attention path, which gives other values for padding."""
    was_fused, was_disabled = torch.backends.mha.get_fastpath_enabled(), logging.root.manager.disable
    torch.backends.mha.set_fastpath_enabled(False)
    logging.disable(logging.ERROR)
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    finally:
        logging.disable(was_disabled)
        torch.backends.mha.set_fastpath_enabled(was_fused)
