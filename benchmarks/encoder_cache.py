"""Benchmark DP-SGD with and without the cache of frozen encoder outputs, in CPU time on one thread.

    python benchmarks/encoder_cache.py [--model NAME] [--examples 64] [--tokens 64] [--rounds 5] [--json]

One site trains on random token sequences at ε = 8 with ``privacy.tune = "auto"``. The time covers the whole simulated
run, including building the model in each round and filling the cache.
"""

from __future__ import annotations

import gc
import time
from dataclasses import replace

import peft
import torch
import transformers
from foedus import TorchTask, huggingface_task, simulate
from foedus.client_sdk.dpsgd.encoder_cache.resident import MODULE_KEY
from foedus.client_sdk.dpsgd.encoder_cache.store import count_stored_bytes
from support.report import make_parser, make_row, print_json, print_table, table
from support.timing import machine


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__)
    parser.add_argument("--model", default="sentence-transformers/all-MiniLM-L6-v2", help="a BERT model")
    parser.add_argument("--examples", type=int, default=64, help="training examples")
    parser.add_argument("--tokens", type=int, default=64, help="tokens of the longest example")
    parser.add_argument("--rounds", type=int, default=5, help="number of rounds")
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    transformers.logging.set_verbosity_error()
    config = transformers.AutoConfig.from_pretrained(options.model)
    lengths = torch.randint(options.tokens // 2, options.tokens + 1, (options.examples,)).tolist()
    data = [{"input_ids": torch.randint(config.vocab_size, (n,)), "label": n % 20} for n in lengths]
    last_layers = list(range(config.num_hidden_layers))[-2:]
    cases = {
        "head only": {"head_only": True},
        "LoRA in the last two blocks": {
            "peft_config": peft.LoraConfig(r=8, target_modules=["query", "value"], layers_to_transform=last_layers)
        },
    }
    rows = []
    for name, arguments in cases.items():
        task = huggingface_task(
            name="case", model=options.model, objective="classification", labels=range(20), train_data=data, **arguments
        )
        seconds, uncached, stored = measure(task, options.rounds)
        rows.append(make_row(name, seconds, uncached, kb_per_example=stored / options.examples / 1e3))
    cells = [[row["name"], f"{1 / row['ratio_to_limit']:.1f}×", f"{row['kb_per_example']:.0f} kB"] for row in rows]
    print_table(options, table(["Trained", "Speed-up", "Cache per example"], cells))
    if options.json:
        print_json("encoder_cache", vars(options), machine(), rows)


def measure(task: TorchTask, rounds: int) -> tuple[float, float, int]:
    """Return the CPU seconds of a run with and without the cache, and the cache's size in bytes."""
    gc.collect()  # otherwise an earlier task's cache may be freed during the run, and lower the size
    cached, uncached, before = replace(task), replace(task, encoder_cache_bytes=0), count_stored_bytes()

    def run(variant: TorchTask) -> float:
        start = time.process_time()
        simulate({"site": variant}, rounds=rounds, privacy={"target_epsilon": 8.0, "tune": "auto"})
        return time.process_time() - start

    # The cached run comes first, so it pays for the noise calibration that both use.
    seconds = run(cached), run(uncached)
    cached._cached.encoder_outputs.pop(MODULE_KEY)  # the model itself is no part of the size per example
    return *seconds, count_stored_bytes() - before


if __name__ == "__main__":
    main()
