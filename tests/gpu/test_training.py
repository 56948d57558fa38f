"""Training with ``device = "cuda"``, on the emulated GPU or, with ``make test-gpu``, on real ones."""

import math

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]  # the first test also compiles the emulated GPU

DP, SHARD, TP, PP = {"dp": 2}, {"dp": 2, "shard": True}, {"tp": 2}, {"pp": 2}
# Arguments of gpu_worker.check_training.
CASES = {
    "one": {},
    "one-batchnorm": {"model": "cnn"},
    "one-adapters": {"model": "adapted"},
    "one-private": {"private": True},
    "one-private-batched": {"model": "cnn-grouped", "variant": "example-losses", "private": True},
    "one-class-weights": {"variant": "class-weights", "private": True},
    "one-constant": {"variant": "constant", "private": True},
    "one-dataclass": {"variant": "dataclass"},
    "one-mapping": {"variant": "mapping"},
    "dp": {"layout": DP},
    "dp-batchnorm": {"layout": DP, "model": "cnn", "exact": False},
    "shard": {"layout": SHARD},
    "shard-bf16": {"layout": SHARD, "variant": "float32", "precision": "bf16", "recompute": True, "exact": False},
    "shard-private": {"layout": SHARD, "private": True},
    "shard-resumed": {"layout": SHARD, "kill": True},
    "pp": {"layout": PP},
    "tp": {"layout": TP},
    "tp-shard": {"layout": TP | SHARD},
    "auto": {"layout": "auto", "processes_per_machine": 2, "exact": False},
    "powersgd": {"layout": DP, "compression": "powersgd", "exact": False},
    "powersgd-resumed": {"layout": DP, "compression": "powersgd", "kill": True, "exact": False},
    "dp-private-constant": {"layout": DP, "variant": "constant", "private": True},
    "pp-constant": {"layout": PP, "variant": "constant"},
    "tp-constant": {"layout": TP, "variant": "constant"},
    "one-workers": {"variant": "workers"},
    "one-private-workers": {"variant": "workers", "private": True},
    "one-fp16": {"variant": "fp16", "exact": False},
    **{
        f"{model}-private": {"model": model, "variant": "huggingface", "private": True}
        for model in ("bert+lora", "gpt2", "llama-tied", "t5", "vit")
    },
    "llama+lora-tp": {"layout": TP, "model": "llama+lora", "variant": "huggingface"},
    "trainer": {"model": "trainer", "variant": "ported"},
    "trainer-private": {"model": "trainer", "variant": "ported", "private": True},
    "lightning-dp": {"layout": DP, "model": "lightning", "variant": "ported"},
    "gpt2-pp": {"layout": PP, "model": "gpt2", "variant": "huggingface"},
}


@pytest.mark.parametrize("name", CASES)
def test_training_on_gpus_matches_one_cpu_process(worker, tmp_path, name):
    layout = CASES[name].get("layout", {})
    worker.require_gpus(2 if layout == "auto" else math.prod(layout.values()))
    worker.call("check_training", folder=str(tmp_path), **CASES[name])


@pytest.mark.parametrize(
    ("model", "variant", "clipping"),
    [
        ("tied", "plain", "flat"),
        ("cnn", "plain", "flat"),
        ("tied", "example-losses", "adaptive"),
        ("adapted", "example-losses", "flat"),
        ("cnn-grouped", "example-losses", "flat"),
        # These texts have uneven lengths, and each length takes a forward pass.
        ("bert+lora", "huggingface", "flat"),
        ("gpt2+lora", "huggingface", "flat"),
        ("llama+lora", "huggingface", "adaptive"),
        ("t5+lora", "huggingface", "flat"),
    ],
)
def test_a_private_step_keeps_gradients_on_the_device(worker, model, variant, clipping):
    worker.require_emulator()
    step = worker.call("count_private_step", model=model, variant=variant, clipping=clipping)
    assert step["kernels"] > 0
    assert step["synchronisations"] <= 5 + step["passes"], step  # a captured pass is compared once
    assert step["bytes_to_host"] <= 256 * step["passes"], step  # the conditions; each gradient has several kB


@pytest.mark.parametrize("layout", [DP, SHARD], ids=["dp", "shard"])
def test_the_frozen_base_stays_on_the_gpus_unless_the_worker_needs_one(worker, tmp_path, layout):
    worker.require_emulator()
    trained_bytes, notes = worker.call("count_resident_bytes", folder=str(tmp_path), layout=layout)
    moves_base = [[note["to_device"] > 5 * trained_bytes for note in jobs] for jobs in notes]
    assert moves_base == [[True, False, True], [True, False, False]], notes
    assert max(note["received"] for jobs in notes for note in jobs[1:]) <= 1.1 * trained_bytes


def test_the_emulated_gpu_rejects_mixed_devices_and_counts_transfers(worker):
    worker.require_emulator()
    counters = worker.call("check_device")
    assert (counters["synchronisations"], counters["bytes_to_host"]) == (2, 12)


@pytest.mark.parametrize("batched", [False, True], ids=["graph", "batched"])
def test_frozen_layers_run_only_in_the_first_round(worker, batched):
    first, second = worker.call("run_case", name="train_with_frozen_layers", batched=batched)
    assert first >= 16
    assert second == 0
