"""LoRA tasks on a saved Llama. A process that builds one records its resident memory first."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any

import bitsandbytes  # noqa: F401  (peft would import it during the measurement)
import peft
from foedus import TorchTask, from_trainer, huggingface_task
from foedus.client_sdk.cluster.jobs import train
from transformers import BitsAndBytesConfig, LlamaForCausalLM, Trainer, TrainingArguments

ROWS = [{"input_ids": [token, 2, 3], "labels": [token, 2, 3]} for token in range(4, 8)]


def read_memory(key: str, pid: str = "self") -> int:
    """Return a field of a process's status in bytes."""
    return 1024 * int(re.findall(rf"{key}:\s*(\d+)", Path("/proc", pid, "status").read_text())[0])


def _record_loading(before: Path) -> None:
    """Write the peak growth of a rank to ``PID.loaded`` once it has loaded its shards."""
    load = train.load_weights

    def load_and_record(*args: Any, **kwargs: Any) -> Any:
        result = load(*args, **kwargs)
        before.with_suffix(".loaded").write_text(str(read_memory("VmHWM") - int(before.read_text())))
        return result

    train.load_weights = load_and_record


def task(folder: str, kind: str) -> TorchTask:
    """Return a task on ``folder/base``, and write the memory so far to ``folder/PID.before``."""
    base, before = str(Path(folder, "base")), Path(folder, f"{os.getpid()}.before")
    if not before.exists():
        before.write_text(str(read_memory("VmRSS")))
        _record_loading(before)
    lora = peft.LoraConfig(r=8, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM")

    def build_trainer() -> Trainer:
        model = peft.get_peft_model(LlamaForCausalLM.from_pretrained(base, dtype="auto"), lora)
        return Trainer(model, TrainingArguments(folder, report_to=[]), train_dataset=ROWS)

    if kind == "from_trainer":
        return from_trainer(build_trainer, name="lora")
    options = {}
    if kind == "qlora":
        options["quantization_config"] = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
    return huggingface_task(
        name="lora", model=base, objective="causal-lm", train_data=ROWS, peft_config=lora, model_options=options
    )
