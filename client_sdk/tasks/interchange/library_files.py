"""The files with which Lightning and transformers load an export, beside its ``model.safetensors``."""

from __future__ import annotations

import copy
from pathlib import Path
from typing import Any

from .modules import is_instance

CHECKPOINT = "model.ckpt"


def write_lightning_checkpoint(module: Any, folder: Path) -> None:
    """Write a checkpoint without optimizer state for ``load_from_checkpoint``, if the module is Lightning's."""
    libraries = ("lightning.pytorch", "pytorch_lightning")
    library = next((name for name in libraries if is_instance(module, name, "LightningModule")), None)
    if library is None:
        return
    from importlib import import_module

    import torch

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
    with (folder / CHECKPOINT).open("wb") as file:  # given a path, torch would not raise OSError on a full disk
        torch.save(checkpoint, file)


def write_transformers_config(module: Any, folder: Path) -> None:
    """Write the configuration with which ``from_pretrained`` reads a whole ``state_dict``, if the module has one."""
    if not is_instance(module, "transformers", "PreTrainedModel"):
        return
    config = copy.deepcopy(module.config)
    config.architectures = [type(module).__name__]
    config.save_pretrained(folder)
    if module.can_generate():
        module.generation_config.save_pretrained(folder)
