"""Generate the Hugging Face support matrix from the cases that pytest collects in ``tests/huggingface``.

``python tests/support/support_matrix.py`` rewrites the table on the page; with ``--check`` it fails if the table is out
of date. A case counts for the model in its ``name`` parameter, as a refusal if the test's name contains "refus".
"""

import re
import sys
from fnmatch import fnmatch
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs" / "reference" / "huggingface-support.md"
MODELS = {
    "bert": "BERT",
    "gpt2": "GPT-2",
    "llama": "Llama",
    "llama-tied": "Llama, tied",
    "llama-bf16": "Llama, bf16",
    "t5": "T5",
    "vit": "ViT",
}
# Each row's tests, as a pattern for "module::function" without "test_".
FEATURES = {
    "Import of a checkpoint or adapter": "files::*_is_imported*",
    "Export": "files::an_exported_*",
    "DP-SGD, batched": "dpsgd::batched",
    "DP-SGD, graph": "dpsgd::graph*",
    "DP-SGD with FSDP2": "dpsgd::fsdp",
    "DP-SGD with tensor parallelism": "dpsgd::tensor_parallel",
    "`DataLoader` with gradient accumulation": "training_loop::accumulation*",
    "Data parallelism": "data_parallel::*",
    "FSDP2": "fsdp::*",
    "Tensor parallelism": "tensor_parallel::*",
    "Pipeline parallelism": "pipeline::*",
    "Activation recomputation": "recompute::*",
}


class Cases(list):
    """A pytest plugin that lists the test and the model of each case that is expected to pass."""

    __hash__ = object.__hash__

    def pytest_collection_finish(self, session):
        for item in session.items:
            if hasattr(item, "callspec") and not any(map(item.get_closest_marker, ("skip", "skipif", "xfail"))):
                test = f"{item.path.stem.removeprefix('test_')}::{item.originalname.removeprefix('test_')}"
                self.append((test, item.callspec.params.get("name")))


def describe_cell(cases, pattern, model):
    def describe(name):
        tests = [test for test, case in cases if case == name and fnmatch(test, pattern)]
        return "untested" if not tests else "no" if all("refus" in test for test in tests) else "yes"

    full, lora = describe(model), describe(f"{model}+lora")
    return full if full == lora else f"full: {full}; LoRA: {lora}"


def render_table(cases):
    rows = [["Feature", *MODELS.values()], ["---"] * (len(MODELS) + 1)]
    for feature, pattern in FEATURES.items():
        if not any(fnmatch(test, pattern) for test, _ in cases):
            sys.exit(f"no test matches {pattern!r}: update FEATURES in {__file__}")
        rows.append([feature, *(describe_cell(cases, pattern, model) for model in MODELS)])
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def main():
    cases = Cases()
    # A process from the fork server may have imported a plugin already, which pytest could then not rewrite.
    if status := pytest.main(
        ["--collect-only", "-qqq", "--assert=plain", str(ROOT / "tests" / "huggingface")], plugins=[cases]
    ):
        sys.exit(status)
    page = PAGE.read_text()
    current = re.sub(r"(?<=<!-- matrix -->\n).*(?=<!-- /matrix -->)", render_table(cases), page, flags=re.DOTALL)
    if "--check" not in sys.argv:
        PAGE.write_text(current)
    elif current != page:
        sys.exit(f"{PAGE.name} is out of date: run python tests/support/support_matrix.py")


if __name__ == "__main__":
    main()
