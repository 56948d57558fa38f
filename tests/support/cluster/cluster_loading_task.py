"""A LoRA task on a pretrained model, whose ranks record their peak memory up to the first batch of a job."""

import os
from contextlib import suppress
from pathlib import Path

import peft
import torch
import transformers
from foedus import TorchTask
from transformers import LlamaForCausalLM  # noqa: F401  (imports are not part of the measurement)

with suppress(ImportError):
    import bitsandbytes  # noqa: F401  (peft imports it if it is installed)

SAMPLE = 2  # leading examples, which ranks read before they build the model


def resident_bytes(key):
    line = next(line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith(key))
    return 1024 * int(line.split()[1])


class Examples:
    def __init__(self, peaks):
        self._file = peaks / os.environ["RANK"] if "RANK" in os.environ else None
        Path("/proc/self/clear_refs").write_text("5")  # resets the peak
        self._before = resident_bytes("VmRSS")

    def __len__(self):
        return 1000

    def __getitem__(self, index):
        if index >= SAMPLE and self._file and not self._file.exists():
            self._file.write_text(str(resident_bytes("VmHWM") - self._before))
        ids = torch.randint(3, 90, (8,), generator=torch.Generator().manual_seed(int(index)))
        return {"input_ids": ids, "labels": ids}


def task(pretrained, peaks, dtype="auto"):
    def build():
        base = transformers.AutoModelForCausalLM.from_pretrained(pretrained, dtype=dtype)
        return peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM", init_lora_weights=False))

    return TorchTask(
        name="pretrained",
        model=build,
        loss=lambda model, batch: model(**batch, use_cache=False).loss,
        train_data=lambda: Examples(Path(peaks)),
    )
