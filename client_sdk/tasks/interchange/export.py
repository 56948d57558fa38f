"""``foedus.export_model``: write a trained model in the format of the task's library, or as ONNX."""

from __future__ import annotations

import copy
import json
import logging
import os
import re
import secrets
import shutil
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

import numpy as np
import safetensors.numpy
from safetensors import SafetensorError

from .... import __version__
from ....core import extensions
from ....core.files import sha256_file, storage_errors, write
from ....errors import ConfigError, StoreError
from ....models.card import ModelCard, Sections, Table, extend_card, locate_card, read_card, tabulate_classes
from ....models.head_only import thaw_body
from ....models.interchange.adapted import mark_folder
from ....models.interchange.checkpoint import is_foedus_model
from ....models.kinds import PREPROCESSING, read_class_names
from ....models.layout import Role
from ....models.modelfile import NOT_PRIVATE, Model, ModelFile
from ...task import Task
from ..column_check import list_column_names
from .importing import LABELS, WEIGHTS, import_model
from .modules import find_torch_task, is_instance

CHECKPOINT = "model.ckpt"

log = logging.getLogger(__name__)

README = "README.md"
UNKNOWN = "This model was exported without a run's record, so this card states no sites, metrics or privacy guarantee."


def export_model(
    model: Model | str | os.PathLike[str],
    folder: str | os.PathLike[str],
    task: Task | None = None,
    *,
    merge: bool = False,
    onnx: bool = False,
    inputs: Mapping[str, str] | None = None,
    categories: Mapping[str, Sequence[str]] | None = None,
    warn: Callable[[str], None] = log.warning,
) -> Path:
    """Write a trained model to a new or empty folder, in the task's dtypes, and return it. Only you can read it.

    A transformers model then loads with ``from_pretrained``, and a peft model with ``PeftModel.from_pretrained``. If an
    adapter does not fit the base that it names, the base is written too, to ``folder/base``. Any other model becomes a
    ``model.safetensors`` with its whole ``state_dict`` or all of its arrays. A Lightning module also gets a
    ``model.ckpt`` for ``load_from_checkpoint``. These rules apply to a Flower client if its ``initial`` is a module.

    The model's class names become ``id2label`` in ``config.json``. Without that file, they go to ``labels.json``.
    ``README.md`` is a model card, which includes the card that was fetched with the model's file.

    With ``onnx``, the folder instead gets a ``model.onnx``, whose outputs in onnxruntime have been compared with the
    model's on synthetic inputs of several shapes, and an ``onnx.json`` that describes it. The graph uses opset
    18, and weights over 1.5 GB go to ``model.onnx.data``. An output may differ by 10⁻⁴ of its largest magnitude.

    Args:
        model: A model, a file from ``foedus run fetch``, or an earlier export or other source of ``import_model``. The
            task supplies a frozen base that it only names.
        folder: The folder to create. It appears only when it is complete.
        task: The task that trained the model. A tabular model has none.
        merge: Merge a peft adapter into its base, and write the whole model.
        onnx: Write a PyTorch or tabular model as ONNX.
        inputs: For ONNX, the arguments of ``forward``, such as ``{"x": "float32[batch,13]"}``. Named dimensions are
            dynamic. By default they follow from a transformers model's config, or else from the shapes of a batch.
        categories: For ONNX, the values of each categorical column that a tabular model's dictionary does not list.
        warn: Receives each warning, such as that the base is written too. By default it is logged.

    Raises:
        ConfigError: The folder is not empty, there is no adapter to merge, or the ONNX export fails or is inexact.
        LayoutMismatch: The model is not the task's.
        BaseUnavailable: The task builds another frozen base than the one that the model names.
        StoreError: Writing failed.
    """
    target = Path(folder).resolve()
    if target.exists() and (not target.is_dir() or any(target.iterdir())):
        raise ConfigError(f"{folder} already exists", hint="export to a new or empty folder")
    if isinstance(model, Model):
        trained = model
    elif task is None or is_foedus_model(Path(model)):
        trained = ModelFile.open(Path(model)).view()
    else:
        trained = import_model(model, task, warn=warn)
    if (inputs or categories) and not onnx:
        raise ConfigError("inputs and categories apply only to ONNX", hint="add --onnx (onnx=True in Python)")
    if task is None:
        _validate_tabular(trained, onnx=onnx, has_torch_options=merge or bool(inputs))
    elif categories:
        raise ConfigError("categories apply only to a tabular model", hint="omit them, or the task")
    else:
        trained = thaw_body(trained, task.layout())
        trained.layout.require(task.layout(), f"task {task.name!r}")
    scratch = target.with_name(f".{target.name}-{secrets.token_hex(4)}")
    try:
        with storage_errors(f"writing {folder}"):
            scratch.mkdir(parents=True, mode=0o700)
            if task is None:
                extensions.no_code.write_tabular_graph(
                    extensions.no_code.TabularModel.from_model(trained), scratch, categories or {}, warn
                )
            elif onnx:
                _write_onnx(trained, task, scratch, merge, inputs, warn)
            else:
                _write(trained, task, scratch, target, merge, warn)
            if trained.layout.labels and not (scratch / "config.json").exists():
                (scratch / LABELS).write_text(json.dumps(trained.layout.labels) + "\n")
            if trained.layout.is_adapted:
                mark_folder(scratch)
            source = None if isinstance(model, Model) else Path(model)
            labels, columns = read_class_names(trained), list_column_names(task) if task else ()
            write_folder_card(scratch, source, target.name, labels, warn, trained.layout.is_adapted, columns)
            for file in filter(Path.is_file, scratch.rglob("*")):
                file.chmod(0o600)
            scratch.replace(target)
    except SafetensorError as error:
        raise StoreError(f"writing {folder} failed: {error}") from None
    finally:
        shutil.rmtree(scratch, ignore_errors=True)
    return Path(folder)


def _validate_tabular(model: Model, *, onnx: bool, has_torch_options: bool) -> None:
    if PREPROCESSING not in model.frozen:
        raise ConfigError("only a tabular model can be exported without its task", hint="name the task that trained it")
    if not onnx or has_torch_options:
        raise ConfigError(
            "a tabular model is exported only as ONNX, and has no adapter or inputs to describe",
            hint="pass --onnx without --merge or --input, or apply the model with 'foedus site predict'",
        )


def _write(model: Model, task: Task, scratch: Path, target: Path, merge: bool, warn: Callable[[str], None]) -> None:
    module = _load_module(model, task, merge, warn)
    if module is None:
        _write_arrays(model, scratch / WEIGHTS)
        module = _load_flower_module(task, scratch / WEIGHTS)
        write_transformers_config(module, scratch)
    elif not is_instance(module, "peft", "PeftModel"):
        write_module(module, scratch)
    if is_instance(module, "peft", "PeftModel"):
        from .adapter_export import write_adapter

        if base := write_adapter(module, scratch, target, warn):
            write_module(*base)
    write_lightning_checkpoint(module, scratch, warn)
    if (tokenizer := _find_tokenizer(task)) is not None:
        tokenizer.save_pretrained(scratch)


def _write_onnx(
    model: Model, task: Task, scratch: Path, merge: bool, inputs: Mapping[str, str] | None, warn: Callable[[str], None]
) -> None:
    if (torch_task := find_torch_task(task)) is None:
        raise ConfigError(
            f"task {task.name!r} has arrays but no PyTorch module, so there is no graph to convert to ONNX",
            hint="export the arrays without --onnx, and convert them with your framework's tool, such as skl2onnx",
        )
    from .onnx_export.torch_graph import write_torch_graph

    tokenizer = _find_tokenizer(task)
    write_torch_graph(_load_module(model, task, merge, warn), torch_task, scratch, inputs, tokenizer, warn)
    if tokenizer is not None:
        tokenizer.save_pretrained(scratch)


def _load_module(model: Model, task: Task, merge: bool, warn: Callable[[str], None]) -> Any:
    """Return the task's module with the model's weights, or None if the task has none."""
    torch_task = find_torch_task(task)
    module: Any = torch_task.fresh() if torch_task else None
    if merge and not (is_instance(module, "peft", "PeftModel") and hasattr(module, "merge_and_unload")):
        raise ConfigError(f"task {task.name!r} has no adapter that peft can merge", hint="export it without merging")
    if module is None:
        return None
    from ...training.base_state import require_base_state
    from ...training.conversion import load_model
    from ..torch_classes import name_outputs

    require_base_state(module, model.layout)
    load_model(module, model)
    name_outputs(module, model.layout.labels, warn)
    module = getattr(module, "_orig_mod", module)
    if merge:
        from .adapter_export import merge_adapter

        return merge_adapter(module)
    return module


def _load_flower_module(task: Task, weights: Path) -> Any:
    """Return a Flower client's module with the exported weights, or None if the task has only arrays."""
    module = getattr(task, "build_initial_module", lambda: None)()
    if module is not None:
        from safetensors.torch import load_file

        module.load_state_dict(load_file(weights))
    return module


def _find_tokenizer(task: Task) -> Any:
    collate = getattr(find_torch_task(task), "collate", None)
    tokenizer: Any = getattr(task, "tokenizer", None) or getattr(collate, "tokenizer", None)
    if not hasattr(tokenizer, "save_pretrained"):
        return None
    for name in ("padding_side", "truncation_side", "model_input_names"):  # only the constructor's arguments are saved
        if hasattr(tokenizer, name):
            tokenizer.init_kwargs[name] = getattr(tokenizer, name)
    return tokenizer


def write_module(module: Any, folder: Path) -> None:
    """Write a module with ``save_pretrained`` if it is a transformers model, and otherwise its ``state_dict``."""
    if is_instance(module, "transformers", "PreTrainedModel"):
        module.save_pretrained(folder)
        return
    from safetensors.torch import save_file

    folder.mkdir(exist_ok=True)
    state = {name: tensor.detach().cpu().contiguous().clone() for name, tensor in module.state_dict().items()}
    save_file(state, folder / WEIGHTS, metadata={"format": "pt"})


def _write_arrays(model: Model, path: Path) -> None:
    arrays = model.arrays()
    for spec in model.layout.of(Role.FROZEN):
        arrays[spec.name] = np.frombuffer(model.frozen[spec.name], spec.dtype).reshape(spec.shape)
    safetensors.numpy.save_file(
        {spec.name: arrays[spec.name].astype(spec.dtype) for spec in model.layout.tensors},
        path,
        metadata={"format": "pt"},  # transformers 4 requires it
    )


def write_folder_card(
    folder: Path,
    source: Path | None,
    name: str,
    labels: Sequence[str],
    warn: Callable[[str], None],
    is_adapted: bool = False,
    columns: Sequence[str] = (),
) -> None:
    """Write a new folder's README: the card of the model file ``source``, if it has one, and the files' digests."""
    text = ""
    if source is not None and locate_card(source).exists():
        text = read_card(source)
        if not text:
            warn(f"{locate_card(source)} does not name the digest of {source}, so it is not used for {README}")
    if not text:
        origin = NOT_PRIVATE if is_adapted else UNKNOWN
        text = ModelCard(name=name, sections={"Origin": [origin], "Classes": [tabulate_classes(labels)]}).render()
    (folder / README).unlink(missing_ok=True)  # peft's empty template
    files = sorted(path for path in folder.rglob("*") if path.is_file())
    digests = Table(("File", "SHA-256"), [(path.relative_to(folder).as_posix(), sha256_file(path)) for path in files])
    sections: Sections = {
        "Input columns": [tabulate_classes(columns)],
        "Exported files": (f"Exported by foedus {__version__}.", digests),
    }
    write(folder / README, extend_card(text, _describe_library(folder), sections), durable=False)


def _describe_library(folder: Path) -> dict[str, str]:
    """Return the keys that tell the Hub how to load the folder. It rejects a base that is a local path."""
    if (folder / "adapter_config.json").exists():
        base = json.loads((folder / "adapter_config.json").read_bytes()).get("base_model_name_or_path") or ""
        if re.fullmatch(r"(\w[\w.-]*/)?\w[\w.-]*", base) and not Path(base).exists():
            return {"library_name": "peft", "base_model": base}
        return {"library_name": "peft"}
    if (folder / "model.onnx").exists():
        return {"library_name": "onnx"}
    if (folder / "config.json").exists():
        return {"library_name": "transformers"}
    return {}


def write_lightning_checkpoint(module: Any, folder: Path, warn: Callable[[str], None] = log.warning) -> None:
    """Write a checkpoint without optimizer state for ``load_from_checkpoint``, if the module is Lightning's."""
    libraries = ("lightning.pytorch", "pytorch_lightning")
    library = next((name for name in libraries if is_instance(module, name, "LightningModule")), None)
    if library is None:
        return
    import torch

    try:
        checkpoint = _build_checkpoint(module, library)
        with (folder / CHECKPOINT).open("wb") as file:
            torch.save(checkpoint, file)
    except OSError:
        raise
    except Exception as error:  # noqa: BLE001  (the module's hook may need a trainer, and the weights are still of use)
        (folder / CHECKPOINT).unlink(missing_ok=True)
        warn(f"{CHECKPOINT} is not written ({error}); load model.safetensors with load_state_dict instead")


def _build_checkpoint(module: Any, library: str) -> dict[str, Any]:
    checkpoint = {
        "epoch": 0,
        "global_step": 0,
        "pytorch-lightning_version": import_module(library).__version__,
        "state_dict": module.state_dict(),
    }
    if module.hparams:
        parameters = copy.copy(module.hparams)
        if isinstance(parameters, dict):
            import_module(f"{library}.utilities.parsing").clean_namespace(parameters)  # drops what cannot be pickled
            parameters = dict(parameters)
        else:  # an OmegaConf container
            checkpoint[module.CHECKPOINT_HYPER_PARAMS_TYPE] = type(parameters)
        checkpoint[module.CHECKPOINT_HYPER_PARAMS_KEY] = parameters
        checkpoint[module.CHECKPOINT_HYPER_PARAMS_NAME] = getattr(module, "_hparams_name", None)
    module.on_save_checkpoint(checkpoint)
    return checkpoint


def write_transformers_config(module: Any, folder: Path) -> None:
    """Write the configuration with which ``from_pretrained`` reads a whole ``state_dict``, if the module has one."""
    if not is_instance(module, "transformers", "PreTrainedModel"):
        return
    config = copy.deepcopy(module.config)
    config.architectures = [type(module).__name__]
    config.save_pretrained(folder)
    if module.can_generate():
        module.generation_config.save_pretrained(folder)
