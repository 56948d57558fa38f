"""Write a peft adapter, and decide whether the base that it names reproduces the trained model."""

from __future__ import annotations

import copy
import re
import warnings
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import peft
import torch

from ....models.frozen_base import hash_tensor
from ....models.interchange.matching import format_names
from ...training.base_state import is_wrapper
from ...training.frozen import view_bytes
from .modules import is_instance, list_new_tensors
from .peft_names import AdapterNames

BASE_FOLDER = "base"
BASE_CONFIG = "base_config.json"  # transformers would take a folder with a config.json for a whole model
QUANTISATION = "quantization_config.json"
# The settings in which a base may differ from its origin. A difference in any other could change its outputs unnoticed.
_HEAD_OR_TRAINING = re.compile(
    r"^_|label|problem_type|pad_token|architectures|drop|use_cache|dtype|quantization|_config$"
)


def write_adapter(model: Any, folder: Path, final: Path, warn: Callable[[str], None]) -> tuple[Any, Path] | None:
    """Write the adapter to ``folder``, which will be renamed to ``final``. This takes ``model`` apart.

    Returns:
        The base and the folder to which it must be written, or None if the adapter suffices.
    """
    names, config = AdapterNames("", model), model.active_peft_config
    state = model.state_dict(keep_vars=True)
    in_adapter = {names.unwrap(name) for name, tensor in state.items() if names.list_keys(tensor)}
    model.save_pretrained(folder, selected_adapters=[model.active_adapter], save_embedding_layers=False)
    if (nested := folder / model.active_adapter).is_dir():  # peft gives any adapter but "default" a subfolder
        for file in nested.iterdir():
            file.rename(folder / file.name)
        nested.rmdir()
    base = model.get_base_model() if config.is_prompt_learning else model.unload()
    if is_instance(base, "transformers", "PreTrainedModel"):
        base.config.to_json_file(folder / BASE_CONFIG)
    if not (reason := _compare_with_origin(base, config, in_adapter)):
        if _is_quantised_on_loading(base):
            base.config.quantization_config.to_json_file(folder / QUANTISATION)
            warn(f"the adapter was trained on a quantised base, so load it with the settings in {final / QUANTISATION}")
        return None
    saved = peft.PeftConfig.from_pretrained(str(folder))
    saved.base_model_name_or_path, saved.revision = str(final / BASE_FOLDER), None
    if names.settings["init_lora_weights"] is not True:  # loading would subtract the initial adapter a second time
        saved.init_lora_weights = True  # type: ignore[attr-defined]
    saved.save_pretrained(str(folder))
    warn(f"{reason}, so the adapter needs the base in {final / BASE_FOLDER}")
    return base, folder / BASE_FOLDER


def merge_adapter(model: Any) -> Any:
    """Merge the adapter into its base. Embeddings that it changes on one side only are untied first."""
    if getattr(model.get_base_model(), "quantization_method", None) == "bitsandbytes":
        model = _dequantise(model)
    base = model.get_base_model()
    is_tied = getattr(getattr(base, "config", None), "tie_word_embeddings", False)
    output: Any = base.get_output_embeddings() if is_tied else None
    layers = () if output is None else (base.get_input_embeddings(), output)
    if any(hasattr(layer, "base_layer") or hasattr(layer, "modules_to_save") for layer in layers):
        output = getattr(output, "base_layer", getattr(output, "original_module", output))
        output.weight = copy.deepcopy(output.weight)
        base.config.tie_word_embeddings = False
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*tie")
        return model.merge_and_unload()


def _dequantise(model: Any) -> Any:
    """Move the adapter onto its dequantised base. Rounding merged weights to 4 bits would erase a small update."""
    name, config = model.active_adapter, copy.deepcopy(model.active_peft_config)
    state = peft.get_peft_model_state_dict(model, adapter_name=name, save_embedding_layers=False)
    if config.peft_type == "LORA":
        config.init_lora_weights = True  # PiSSA and others would change the base again
    base = model.unload().dequantize()
    with torch.random.fork_rng(devices=[]):
        adapted = peft.get_peft_model(base, config, name)
    peft.set_peft_model_state_dict(adapted, state, name)
    return adapted


def _compare_with_origin(base: Any, config: Any, in_adapter: Collection[str | None]) -> str:
    """Return why loading the adapter onto the base that it names would give another model, or "" if it would not."""
    origin = config.base_model_name_or_path
    if not origin or not is_instance(base, "transformers", "PreTrainedModel"):
        return "the task does not load its base with from_pretrained"
    try:
        with torch.random.fork_rng(devices=[]):
            loaded, report = type(base).from_pretrained(
                origin,
                revision=config.revision or "main",
                dtype=base.dtype,
                ignore_mismatched_sizes=True,
                output_loading_info=True,
                **_list_loading_options(base),
            )
        saved = type(base.config).from_pretrained(origin, revision=config.revision or "main").to_dict()
    except (OSError, ValueError, RuntimeError):
        return f"the base {origin} cannot be loaded for comparison"
    drawn = set(list_new_tensors(report))
    theirs = loaded.state_dict()
    different = [
        name
        for name, tensor in base.state_dict().items()
        if name not in in_adapter and (name in drawn or name not in theirs or not _is_equal(tensor, theirs[name]))
    ]
    ours = base.config.to_dict()
    different += (key for key, value in saved.items() if ours.get(key) != value and not _HEAD_OR_TRAINING.search(key))
    return f"the model differs from {origin} in {format_names(different)}" if different else ""


def _is_quantised_on_loading(base: Any) -> bool:
    quantiser = getattr(base, "hf_quantizer", None)
    return quantiser is not None and not quantiser.pre_quantized


def _list_loading_options(base: Any) -> dict[str, Any]:
    """Return the arguments with which ``from_pretrained`` configures and quantises a checkpoint like ``base``."""
    config = copy.deepcopy(base.config)
    if _is_quantised_on_loading(base):  # in the config, the settings would mean that the checkpoint is quantised
        return {"config": config, "quantization_config": vars(config).pop("quantization_config")}
    if hasattr(getattr(config, "quantization_config", None), "to_dict"):
        config.quantization_config = config.quantization_config.to_dict()
    return {"config": config}


def _is_equal(ours: torch.Tensor, theirs: torch.Tensor) -> bool:
    """Compare tensors in the dtype of ``ours``. Unlike ``torch.equal``, this leaves no mapped file resident."""
    if ours.shape != theirs.shape:
        return False
    if is_wrapper(ours) or is_wrapper(theirs):
        return torch.equal(ours.cpu(), theirs.to("cpu", ours.dtype))
    return hash_tensor(view_bytes(ours)) == hash_tensor(view_bytes(theirs.to(ours.dtype)))
