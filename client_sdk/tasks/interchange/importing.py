"""``foedus.import_model``: start a task's model from a checkpoint."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from ....core.class_names import Names, parse_names
from ....errors import ConfigError
from ....models.frozen_base import Manifest, TensorViews, hash_tensor
from ....models.head_only import is_head_only_form, thaw_body
from ....models.interchange.adapted import is_adapted
from ....models.interchange.assembly import assemble_model
from ....models.interchange.checkpoint import ADAPTER_WEIGHTS, Checkpoint, is_foedus_model, open_checkpoint
from ....models.interchange.matching import Match, match_checkpoint
from ....models.interchange.schema import ModelSchema
from ....models.modelfile import Model, ModelFile
from ...task import Task
from ...training.class_numbering import choose_labels, read_classes
from .description import ModuleDescription
from .modules import find_torch_task

log = logging.getLogger(__name__)

WEIGHTS = "model.safetensors"
LABELS = "labels.json"


def import_model(
    source: str | os.PathLike[str],
    task: Task,
    *,
    seed: int = 0,
    skip: Collection[str] = (),
    warn: Callable[[str], None] = log.warning,
) -> Model:
    """Load a checkpoint as a model of ``task``, matching tensors by name and converting them to the task's dtypes.

    A new head or adapter, and the frozen base of an adapter, keep the values of ``task.initial(seed)``.

    Args:
        source: A safetensors file or sharded index, a ``save_pretrained`` folder or a peft adapter folder.
        task: The task whose model the checkpoint must match.
        seed: The seed of the tensors that do not come from the checkpoint.
        skip: Patterns of tensor names to leave out of the match, such as ``["classifier.*"]``.
        warn: Receives a line about each group of tensors that is new or unused. By default it is logged.

    Raises:
        ConfigError: The checkpoint is missing, damaged or in a pickle format, or a value is not finite.
        LayoutMismatch: Tensors are missing, unexpected or of the wrong shape, or an adapter's scaling differs.
    """
    path, patterns = Path(source), [skip] if isinstance(skip, str) else skip
    if is_foedus_model(path):
        file = ModelFile.open(path)
        if is_head_only_form(file.layout, task.layout()) and not patterns:
            return thaw_body(file.view(), task.layout())
        if file.base is not None or (file.layout.digest == task.layout().digest and not patterns):
            file.layout.require(task.layout(), f"task {task.name!r}")
            return file.view()
    schema, match = _match_task(open_checkpoint(path), task, patterns)
    initial = None
    if match.new or match.base:
        initial = task.initial(seed)
    model = assemble_model(schema, match, seed=seed, initial=initial)
    labels = (not match.new and _read_labels(path)) or choose_labels(read_classes(task))
    model = replace(model, frozen=_read_base(model, match, initial)).with_labels(labels)
    if (torch_task := find_torch_task(task)) is not None:
        model = model.with_base_state(torch_task.base_state.to_json())
    for warning in match.warnings:
        warn(warning)
    return model.with_adapted(is_adapted(path))


def _read_labels(source: Path) -> Names:
    """Return the class names of an export. The task's data may number its classes differently."""
    path = (source.parent if source.name in (WEIGHTS, ADAPTER_WEIGHTS) else source) / LABELS
    with suppress(OSError, ConfigError):  # another tool may have written a file of that name
        return parse_names(path.read_text(errors="replace"))
    return ()


def _read_base(model: Model, match: Match, initial: Model | None) -> Mapping[str, bytes]:
    """Read the frozen tensors from the checkpoint, but keep the initial model's views of those that it leaves as is."""
    if initial is None or initial.base is None:
        return dict(model.frozen)
    tensors, digests = TensorViews(initial.base.included), dict(initial.base.digests)
    for name in filter(match.sources.__contains__, model.frozen):
        raw = model.frozen[name]
        digest = hash_tensor(raw)
        if digest != digests[name]:
            tensors[name], digests[name] = raw, digest
    return replace(initial.base, manifest=Manifest(model.layout, digests), included=tensors)


def _match_task(checkpoint: Checkpoint, task: Task, skip: Collection[str]) -> tuple[ModelSchema, Match]:
    torch_task = find_torch_task(task)
    if torch_task is None:
        schema = ModelSchema(layout_json=task.layout().to_json())
        return schema, match_checkpoint(schema, checkpoint, skip)
    module = ModuleDescription(torch_task.fresh(), task.layout())
    schema, checkpoint = module.convert(module.build_schema(), checkpoint)
    match = match_checkpoint(schema, checkpoint, skip)
    has_head = any(schema.get_rule(name).part == "head" for name in match.sources)
    if has_head and (difference := _compare_labels(checkpoint, module.pretrained.config)):
        match = replace(match, warnings=(*match.warnings, difference))
    return schema, match


def _compare_labels(checkpoint: Checkpoint, config: Any) -> str:
    """Return a warning if the checkpoint's head and the task give one output different names."""
    theirs = checkpoint.config.get("id2label")
    for index, own in sorted((getattr(config, "id2label", None) or {}).items()):
        other = theirs.get(str(index), own) if isinstance(theirs, dict) else own
        if other != own and f"LABEL_{index}" not in (other, own):
            return f"output {index} of the head is {other!r:.80} in {checkpoint.path}, but {own!r} in the task"
    return ""
