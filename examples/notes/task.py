"""The task of the notes demo: predict the section of a clinical note from a dialogue. In ``site.toml``::

[tasks.notes]
entry = "foedus.examples.notes.task:task_for"
parameters = { data = "/data/dialogues.csv" }
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from ...core.extras import explain_imports

with explain_imports():
    import peft
    import transformers
    from torch import nn

from ...client_sdk.tasks.huggingface.task import huggingface_task
from ...client_sdk.tasks.torch_task import TorchTask
from ...errors import ConfigError
from ...simulations.attacks import Attack, Malicious
from ...simulations.attacks.ipm import sign_flip
from .data import LABEL, SECTIONS, TEXT, read_dialogues

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
MAX_LENGTH = 32  # tokens; a dialogue's opening usually shows its topic
ATTACK_SCALE = 10.0  # enough to reverse the plain mean of five updates


def task_for(*, data: str, model: str = MODEL, lora: bool = True) -> TorchTask:
    """Create a site's task from its CSV file.

    Args:
        data: The path of the file.
        model: The name or folder of a BERT model.
        lora: Adapt the last layer with LoRA. Otherwise only the classification head is trained.
    """
    last_layer = _read_config(model).num_hidden_layers - 1  # adapting no other keeps the backward pass short
    task = huggingface_task(
        name="notes",
        model=model,
        objective="classification",
        labels=list(SECTIONS),
        train_data=partial(read_dialogues, Path(data)),
        text=TEXT,
        target=LABEL,
        max_length=MAX_LENGTH,
        person=False,  # ε protects a dialogue
        peft_config=peft.LoraConfig(
            r=8,
            lora_alpha=16,
            target_modules=["query", "value"],
            layers_to_transform=[last_layer],
            modules_to_save=["pooler"],
        ),
        frozen_a=True,
        model_options={"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0},
        independent_examples=True,
    )

    def build() -> Any:
        module: Any = task.model()
        _bypass_pooler(module.bert)
        _skip_unused_tokens(module.bert)
        if not lora:
            module.bert.requires_grad_(False)
        return module

    return replace(task, model=build)


def attacker_for(*, data: str, model: str = MODEL, lora: bool = True) -> Malicious:
    """Create a Byzantine site's task, which sends its honest update multiplied by ``-ATTACK_SCALE``."""
    return Malicious(task_for(data=data, model=model, lora=lora), Attack(lambda known: ATTACK_SCALE * sign_flip(known)))


def _bypass_pooler(bert: Any) -> None:
    """Freeze the adapter's copy of BERT's pooler as the identity: a sentence encoder never trains that layer."""
    dense = bert.pooler.modules_to_save["default"].dense.requires_grad_(False)
    nn.init.eye_(dense.weight)
    nn.init.zeros_(dense.bias)


def _skip_unused_tokens(bert: Any) -> None:
    """Finish the last layer for the first token alone. The head reads no other, so this only saves time."""
    after_attention = bert.encoder.layer[-1].attention.output
    after_attention.register_forward_pre_hook(lambda _, inputs: tuple(states[:, :1] for states in inputs))


def _read_config(model: str) -> Any:
    try:
        config = transformers.AutoConfig.from_pretrained(model)
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"cannot load the model {model!r}: {str(error).strip().splitlines()[0]}",
            hint=f"fetch https://huggingface.co/{MODEL} into a folder, and pass it as --model FOLDER",
        ) from error
    if config.model_type != "bert":
        raise ConfigError(f"{model} is a {config.model_type} model, but the demo needs a BERT model such as {MODEL}")
    return config
