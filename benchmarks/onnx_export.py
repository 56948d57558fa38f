"""Export pretrained models to ONNX, and compare onnxruntime with PyTorch on the export's own checks and on real text.

    python benchmarks/onnx_export.py [--cases minilm-lora resnet] [--json]

The models are downloaded from the Hugging Face Hub. New heads and adapters have random, non-zero weights.
"""

from __future__ import annotations

import json
import tempfile
import time
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import foedus
import numpy as np
import torch
from support.report import make_parser, make_row, print_json, table
from support.timing import machine

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
# The model, its objective, and the layers that get LoRA. Without any, the base of a classifier is frozen.
CASES = {
    "minilm-head": (MINILM, "classification", None),
    "minilm-lora": (MINILM, "classification", ["query", "value"]),
    "distilgpt2-lora": ("distilbert/distilgpt2", "causal-lm", ["c_attn"]),
    "t5-small-lora": ("google-t5/t5-small", "seq2seq", ["q", "v"]),
    "resnet-50-head": ("microsoft/resnet-50", "image-classification", None),
}
TEXTS = [
    "Chest pain since noon.",
    "An itchy rash on both arms, which began on Monday after a walk in the woods.",
    "Cough",
]


def measure(case: str) -> dict[str, Any]:
    """Export one model, and run it on inputs that the export has not seen."""
    import peft
    from foedus.client_sdk.training.conversion import load_model

    name, objective, layers = CASES[case]
    is_image = objective == "image-classification"
    rows: list[dict[str, Any]] = [{"text": text, "label": text if objective == "seq2seq" else "a"} for text in TEXTS]
    if is_image:
        rows = [{"pixel_values": torch.rand(3, 224, 224), "label": "a"} for _ in TEXTS]
    task = foedus.huggingface_task(
        name="case",
        model=name,
        objective=objective,
        labels=["a", "b", "c"] if "classification" in objective else None,
        train_data=rows,
        head_only=layers is None,
        peft_config=layers and peft.LoraConfig(target_modules=layers, init_lora_weights=False),
    )
    model, module = task.initial(0), task.fresh().eval()
    load_model(module, model)
    with tempfile.TemporaryDirectory(prefix="foedus-onnx-") as scratch:
        started = time.process_time()
        folder = foedus.export_model(model, Path(scratch) / "out", task, onnx=True)
        seconds = time.process_time() - started
        import onnxruntime  # after the export, which has turned off its telemetry

        report, size = json.loads((folder / "onnx.json").read_text()), (folder / "model.onnx").stat().st_size
        batch = next(iter(task.batches(task.train_data(), len(rows), torch.device("cpu"))))
        inputs = {key: batch[key].numpy() for key in report["inputs"]}
        [actual] = onnxruntime.InferenceSession(folder / "model.onnx").run(None, inputs)
    with torch.no_grad():
        expected = module(**{key: value for key, value in batch.items() if key != "labels"}).logits.numpy()
    return make_row(
        case,
        seconds,
        file_mb=size / 1e6,
        num_shapes=len(report["checked_sizes"]),
        checked_difference=report["relative_difference"],
        batch_difference=float(np.abs(actual - expected).max() / np.abs(expected).max()),
    )


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES), help="the models")
    options = parser.parse_args()
    torch.manual_seed(0)
    is_installed = all(map(find_spec, ("onnxruntime", "onnxscript", "peft")))
    if not is_installed and not options.json:
        parser.error("this benchmark needs foedus[huggingface,onnx]")
    rows = [measure(case) for case in options.cases] if is_installed else []
    columns = {
        "File": "{file_mb:.0f} MB",
        "Export, CPU time": "{seconds:.0f} s",
        "Shapes checked": "{num_shapes}",
        "Difference, checks": "{checked_difference:.0e}",
        "Difference, task's batch": "{batch_difference:.0e}",
    }
    cells = [[f"`{row['name']}`", *(form.format(**row) for form in columns.values())] for row in rows]
    text = table(["Case", *columns], cells)
    if options.json:
        print_json("onnx_export", {"cases": options.cases}, machine(), rows)
    else:
        print(text)


if __name__ == "__main__":
    main()
