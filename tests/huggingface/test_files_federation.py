"""An adapter goes in and comes out through the command line and real processes, without its base at the server."""

import os
import subprocess
import sys

import huggingface as hf
import peft
import pytest
import torch
import transformers
from foedus.models.modelfile import ModelFile
from opt_outs import PLAIN_TOML
from plain_runs import OpenFederation

pytestmark = pytest.mark.slow

TASK_FILE = """
import dataclasses, huggingface as hf, peft, transformers

def build():
    base = transformers.BertForSequenceClassification.from_pretrained({base!r})
    return peft.get_peft_model(base, hf.lora_config("bert"))

task = dataclasses.replace(hf.task("bert+lora"), model=build)
"""
PLAN = PLAIN_TOML + 'name = "case"\ntask = "case"\nrounds = 1\ntraining = { steps = 1, learning_rate = 1e-4 }\n'
WITHOUT_TORCH = "import sys; sys.modules['torch'] = None; from foedus.cli import main; main()"


def test_an_operator_without_torch_submits_an_adapter(tmp_path, monkeypatch):
    def run(*arguments, launcher=("-c", WITHOUT_TORCH)):
        command = [sys.executable, *launcher, *map(str, arguments)]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stderr

    def load(adapter):
        base = transformers.BertForSequenceClassification.from_pretrained(tmp_path / "base")
        model = peft.PeftModel.from_pretrained(base, tmp_path / adapter)
        return model.eval()(**hf.collate(hf.examples("bert"))).logits

    monkeypatch.setenv("PYTHONPATH", os.path.dirname(hf.__file__) + os.pathsep + os.environ.get("PYTHONPATH", ""))  # noqa: PTH120
    hf.build("bert", vocab_size=2000).save_pretrained(tmp_path / "base")
    base = transformers.BertForSequenceClassification.from_pretrained(tmp_path / "base")
    adapter = peft.get_peft_model(base, hf.lora_config("bert"))
    torch.nn.init.normal_(adapter.classifier.modules_to_save["default"].weight)
    adapter.save_pretrained(tmp_path / "adapter")
    (tmp_path / "task.py").write_text(TASK_FILE.format(base=str(tmp_path / "base")))
    (tmp_path / "plan.toml").write_text(PLAN)
    with OpenFederation(tmp_path / "federation") as federation:
        federation.start_server()
        federation.add_site("only", f"{tmp_path}/task.py:task")
        federation.start_site("only")
        operator = ("--operator", federation.operator)
        printed = run("run", "submit", "plan.toml", "--model", "adapter", "--wait", 200, "--watch", *operator)
        assert "warning: the frozen base is the task's own" in printed
        id = next(line.split()[1] for line in printed.splitlines() if line.startswith("run "))
        run("run", "fetch", id, "last", "last.safetensors", *operator)
    assert ModelFile.open(tmp_path / "last.safetensors").omitted
    run("task", "export", "task.py:task", "last.safetensors", "result", launcher=("-m", "foedus"))
    before, after = load("adapter"), load("result")
    assert 0 < (after - before).norm() < 0.05 * before.norm()
