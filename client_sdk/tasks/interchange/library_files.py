"""The files with which Lightning and transformers load an export, beside its ``model.safetensors``."""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

from .modules import is_instance

log = logging.getLogger(__name__)

CHECKPOINT = "model.ckpt"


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
