"""Parallelism planner against published layouts and throughputs, and its cost formulas against known answers.

These tests start no processes.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import pytest
from foedus.client_sdk.cluster.planner.estimate import Candidate, CostEstimate, estimate
from foedus.client_sdk.cluster.planner.explain import (
    accumulation_steps,
    compare_with_chosen,
    explain_choice,
    plan_data,
    plan_table,
    precision_advice,
)
from foedus.client_sdk.cluster.planner.hardware import Hardware, Link, fit_link, usable_bytes
from foedus.client_sdk.cluster.planner.model import Block, MeasuredModel, ParameterBytes, parameter_bytes
from foedus.client_sdk.cluster.planner.search import SearchLimits, search
from foedus.errors import ConfigError
from transformer_costs import Transformer, training_days

A100 = 312e12
KERNELS = 0.62 * A100  # what its matrix products reach, fitted to the largest rows below

# arXiv 2104.04473, table 1, GPT on A100 80 GB, sequence 2048, vocabulary 51200:
# 10^9 parameters, heads, hidden, layers, tp, pp, GPUs, batch, TFLOP/s a GPU, PFLOP/s in all.
MEGATRON = [
    (1.7, 24, 2304, 24, 1, 1, 32, 512, 137, 4.4),
    (3.6, 32, 3072, 30, 2, 1, 64, 512, 138, 8.8),
    (7.5, 32, 4096, 36, 4, 1, 128, 512, 142, 18.2),
    (18.4, 48, 6144, 40, 8, 1, 256, 1024, 135, 34.6),
    (39.1, 64, 8192, 48, 8, 2, 512, 1536, 138, 70.8),
    (76.1, 80, 10240, 60, 8, 4, 1024, 1792, 140, 143.8),
    (145.6, 96, 12288, 80, 8, 8, 1536, 2304, 148, 227.1),
    (310.1, 128, 16384, 96, 8, 16, 1920, 2160, 155, 297.4),
    (529.6, 128, 20480, 105, 8, 35, 2520, 2520, 163, 410.2),
    (1008.0, 160, 25600, 128, 8, 64, 3072, 3072, 163, 502.0),
]
# arXiv 2205.05198, table 5: heads, hidden, layers, GPUs, batch, seconds a step, MFU in percent.
SELECTIVE = [
    (64, 6144, 48, 8, 4, 1.10, 41.5),
    (96, 12288, 96, 64, 64, 13.75, 51.4),
    (128, 20480, 105, 280, 280, 37.83, 56.0),
    (160, 25600, 128, 512, 512, 71.49, 56.3),
]
FREE = Link(float("inf"), 0.0)


# 2 bytes for the bf16 weight; if trainable, also 4 (gradient) + 4 (master weight) + 8 (Adam moments).
MIXED_ADAM = ParameterBytes(trained=18, frozen=2, gathered=2, exchanged=4)


def gpt(heads: int, hidden: int, layers: int, sequence: int = 2048, rate: float = KERNELS) -> Transformer:
    return Transformer(
        layers=layers, hidden=hidden, heads=heads, sequence=sequence, vocabulary=51200, flops_per_second=rate
    )


def a100s(num_devices: int, between: float = 25e9, memory_bytes: float = 80e9) -> Hardware:
    return Hardware(
        num_devices=num_devices,
        per_machine=8,
        memory_bytes=usable_bytes(memory_bytes),
        inside=Link(300e9, 5e-6),
        between=Link(between, 5e-6),
    )


@pytest.mark.parametrize("row", MEGATRON, ids=lambda row: f"{row[0]}e9")
def test_parameters_are_the_published_ones(row: tuple[float, ...]) -> None:
    billions, heads, hidden, layers, _, _, gpus, _, tflops, petaflops = row
    model = gpt(int(heads), int(hidden), int(layers))
    assert model.num_parameters / 1e9 == pytest.approx(billions, rel=0.005, abs=0.05)
    assert sum(block.parameters for block in model.blocks(1)) == pytest.approx(model.num_parameters)
    assert gpus * tflops / 1e3 == pytest.approx(petaflops, rel=0.01)


@pytest.mark.sample("76.1e9")
@pytest.mark.parametrize("row", MEGATRON[5:], ids=lambda row: f"{row[0]}e9")
def test_the_search_finds_the_published_layout(row: tuple[float, ...]) -> None:
    _, heads, hidden, layers, tp, pp, gpus, batch, _, _ = row
    plan = search(gpt(int(heads), int(hidden), int(layers)), a100s(int(gpus)), int(batch), MIXED_ADAM)
    chosen = plan.chosen.candidate
    assert (chosen.dp, chosen.tp, chosen.pp, chosen.shard) == (gpus // (tp * pp), tp, pp, False)


@pytest.mark.parametrize("row", MEGATRON[4:], ids=lambda row: f"{row[0]}e9")
def test_throughput_is_near_the_published_one(row: tuple[float, ...]) -> None:
    _, heads, hidden, layers, tp, pp, gpus, batch, tflops, _ = row
    model = gpt(int(heads), int(hidden), int(layers))
    layout = Candidate(dp=int(gpus // (tp * pp)), tp=int(tp), pp=int(pp), micro=1, recompute=True)
    found = estimate(model, a100s(int(gpus)), int(batch), MIXED_ADAM, layout)
    with_recomputing = 4 / 3 * model.step_flops(int(batch)) / found.seconds / gpus / 1e12
    assert with_recomputing == pytest.approx(tflops, rel=0.11)
    assert found.memory_bytes < usable_bytes(80e9)


@pytest.mark.parametrize("row", SELECTIVE, ids=lambda row: f"{row[3]}-gpus")
def test_utilisation_is_the_published_one(row: tuple[float, ...]) -> None:
    heads, hidden, layers, gpus, batch, seconds, mfu = row
    model = gpt(int(heads), int(hidden), int(layers))
    assert 100 * model.utilisation(int(batch), seconds, int(gpus), A100) == pytest.approx(mfu, abs=0.3)


@pytest.mark.parametrize(
    ("parameters", "gpus", "rate", "tokens", "days"),
    [(175e9, 1024, 140e12, 300e9, 34), (1e12, 3072, 163e12, 450e9, 84)],
)
def test_training_takes_the_published_days(
    parameters: float, gpus: int, rate: float, tokens: float, days: float
) -> None:
    assert training_days(tokens, parameters, gpus, rate) == pytest.approx(days, abs=1)


def test_training_days_rejects_zero_devices() -> None:
    with pytest.raises(ConfigError, match=r"num_devices \(0\) .* must be positive"):
        training_days(1e9, 1e9, 0, 1e12)


def test_a_small_model_is_replicated() -> None:
    plan = search(gpt(12, 768, 12, 1024), a100s(8), 64, MIXED_ADAM)
    chosen = plan.chosen.candidate
    assert (chosen.dp, chosen.tp, chosen.pp, chosen.shard, chosen.recompute) == (8, 1, 1, False, False)
    assert "it fits; 8 replicas split each batch." in explain_choice(plan, a100s(8))


def test_a_model_that_does_not_fit_is_sharded() -> None:
    hardware = a100s(4, memory_bytes=24e9)
    plan = search(gpt(16, 2048, 24), hardware, 64, MIXED_ADAM)
    chosen = plan.chosen.candidate
    assert (chosen.dp, chosen.tp, chosen.pp, chosen.shard) == (4, 1, 1, True)
    assert "does not fit; 4 replicas split each batch and shard the weights." in explain_choice(plan, hardware)


def test_a_slow_network_moves_the_traffic_inside_machines() -> None:
    model = Transformer(layers=80, hidden=8192, heads=64, sequence=4096, vocabulary=32000, flops_per_second=KERNELS)
    fast, slow = (search(model, a100s(64, between), 64, MIXED_ADAM) for between in (25e9, 3e9))
    assert fast.chosen.candidate.pp == 1
    assert fast.chosen.candidate.shard
    assert slow.chosen.candidate.tp == 8
    assert slow.chosen.candidate.pp > 1


def test_no_fitting_layout_reports_available_memory() -> None:
    with pytest.raises(ConfigError, match=r"no parallel layout fits in memory: .* but only 72\.1 GB"):
        search(gpt(96, 12288, 80), a100s(8), 64, MIXED_ADAM)


def test_heads_that_do_not_divide_are_refused_with_a_reason() -> None:
    hardware = a100s(8)
    plan = search(gpt(12, 768, 12), hardware, 64, MIXED_ADAM)
    assert (8, "12 attention heads are not divisible by tp 8") in plan.refused
    assert "tp 8: 12 attention heads are not divisible by tp 8" in plan_table(plan, hardware)
    assert {"tp": 8, "reason": "12 attention heads are not divisible by tp 8"} in plan_data(plan, hardware)["refused"]  # type: ignore[operator]


def test_the_table_says_why_each_candidate_was_not_chosen() -> None:
    hardware = a100s(8)
    plan = search(gpt(32, 4096, 32), hardware, 64, MIXED_ADAM)
    judged = {compare_with_chosen(found, plan, hardware) for found in plan.considered}
    assert any(text.endswith("slower") for text in judged)
    assert "does not fit 72.1 GB: weights and optimizer" in judged
    lines = plan_table(plan, hardware).splitlines()
    assert lines[1].endswith("chosen")
    assert any("does not fit" in line for line in lines), "replicas that do not fit are shown, that is where one starts"


def test_a_replica_accumulates_what_is_left_of_a_batch() -> None:
    assert accumulation_steps(Candidate(dp=2, tp=1, pp=1, micro=4), 32) == 4
    assert accumulation_steps(Candidate(dp=3, tp=2, pp=1, micro=2), 9) == 2


@pytest.mark.parametrize(
    ("speedup", "begins"), [(0.0, "Leave"), (1.1, "Leave"), (2.0, 'With precision = "bf16" a pass')]
)
def test_half_precision_is_advised_where_it_is_much_faster(speedup: float, begins: str) -> None:
    assert precision_advice(speedup).startswith(begins)


@dataclass(frozen=True)
class Blocks:
    """Blocks as given, on any number of ranks."""

    given: tuple[Block, ...]

    def blocks(self, tp: int) -> tuple[Block, ...]:
        return self.given

    def refusal(self, tp: int) -> str:
        return ""


def block(forward: float = 1.0, backward: float = 2.0, parameters: float = 1.0, kept: float = 10.0) -> Block:
    return Block(
        name="b",
        parameters=parameters,
        trained=parameters,
        forward_seconds=forward,
        backward_seconds=backward,
        kept_bytes=kept,
        output_bytes=1.0,
    )


def step(blocks: list[Block], batch: int, hardware: Hardware | None = None, **axes: int | bool) -> CostEstimate:
    layout = Candidate(**{"dp": 1, "tp": 1, "pp": 1, "micro": 1} | axes)  # type: ignore[arg-type]
    slow = hardware or Hardware(
        num_devices=64, per_machine=64, memory_bytes=1e18, inside=FREE, between=FREE, overlap=0.0
    )
    return estimate(
        Blocks(tuple(blocks)), slow, batch, ParameterBytes(trained=16, frozen=4, gathered=4, exchanged=4), layout
    )


def test_equal_stages_have_the_published_bubble() -> None:
    found = step([block()] * 8, batch=12, pp=4)
    assert found.bubble / found.seconds == pytest.approx(3 / (12 + 3))
    twice = step([block()] * 8, batch=12, pp=4, virtual=2)
    assert twice.bubble == pytest.approx(found.bubble / 2)
    assert twice.compute == found.compute


def test_the_slowest_stage_sets_the_pace() -> None:
    found = step([block(), block(), block(forward=4.0)], batch=5, pp=2)
    assert found.compute == pytest.approx(5 * 6)
    assert found.bubble == pytest.approx(6)


def test_the_replica_with_most_micro_batches_sets_the_pace() -> None:
    assert step([block()], batch=10, dp=4).compute == pytest.approx(3 * 3)
    assert step([block()], batch=10, dp=2, micro=4).compute == pytest.approx(2 * 4 * 3)


def test_recomputing_trades_a_forward_pass_for_memory() -> None:
    plain, again = step([block()] * 4, batch=2), step([block()] * 4, batch=2, recompute=True)
    assert again.compute == pytest.approx(plain.compute * 4 / 3)
    assert plain.memory_bytes - plain.state_bytes == pytest.approx(4 * 10)
    assert again.memory_bytes - again.state_bytes == pytest.approx(4 * 1 + 10)


def test_the_first_stage_holds_a_micro_batch_for_each_stage() -> None:
    blocks = [block()] * 4
    assert step(blocks, batch=8, pp=4).memory_bytes == pytest.approx(16 + 4 * 10)
    assert step(blocks, batch=2, pp=4).memory_bytes == pytest.approx(16 + 2 * 10)


def test_sharding_divides_the_state() -> None:
    blocks = [block(parameters=100.0)] * 4
    assert step(blocks, batch=4, dp=4).state_bytes == pytest.approx(400 * 16)
    assert step(blocks, batch=4, dp=4, shard=True).state_bytes == pytest.approx(400 * 16 / 4 + 2 * 100 * 4)


def test_gradients_cost_a_ring_and_shards_two_gathers_and_half_a_ring_for_each_micro_batch() -> None:
    wire = Hardware(num_devices=4, per_machine=4, memory_bytes=1e18, inside=Link(100.0, 0.0), between=FREE, overlap=0.0)
    ring = 2 * 3 / 4 * (50 * 4) / 100
    blocks = [block(parameters=50.0)]
    assert step(blocks, 8, wire, dp=4).dp == pytest.approx(ring)
    assert step(blocks, 8, wire, dp=4, shard=True).dp == pytest.approx(2 * 1.5 * ring)


def test_links_follow_the_ring() -> None:
    assert Link(1e9, 1.0).all_reduce(1, 1e9) == 0.0
    assert Link(1e9, 0.0).all_reduce(4, 1e9) == pytest.approx(1.5)
    assert Link(1e9, 0.1).all_reduce(4, 0) == pytest.approx(0.6)
    machines = Hardware(num_devices=32, per_machine=8, memory_bytes=1, inside=Link(3e11, 0), between=Link(2.5e10, 0))
    assert machines.all_reduce(32, 1, 1e9) == pytest.approx(2 * 7 / 8 * 1e9 / 3e11 + 2 * 3 / 4 * 1.25e8 / 2.5e10)


def test_a_link_is_recovered_from_two_measurements() -> None:
    link = Link(2e9, 3e-5)
    found = fit_link(4, *((size, link.all_reduce(4, size)) for size in (1e4, 1e8)))
    assert (found.bandwidth, found.latency) == (pytest.approx(2e9), pytest.approx(3e-5))
    odd = fit_link(2, (1e4, 2.0), (1e8, 1.0))
    assert odd.bandwidth > 0
    assert odd.latency >= 0


def test_tensor_parallelism_divides_what_can_be_divided() -> None:
    model = MeasuredModel(measured=(block(), block()), divisible=(1.0, 0.5), degrees=(2, 4))
    assert [model.refusal(tp) for tp in (1, 2, 4)] == ["", "", ""]
    assert "no tensor-parallel plan reproduces" in model.refusal(8)
    assert [b.forward_seconds for b in model.blocks(2)] == [0.5, 0.75]


def test_bytes_of_a_parameter() -> None:
    assert parameter_bytes(4, "adam").trained == 16
    assert parameter_bytes(4, "sgd").trained == 8
    assert parameter_bytes(4, "momentum", half=True) == ParameterBytes(trained=14, frozen=6, gathered=2, exchanged=4)
    assert parameter_bytes(2, "adam", half=True) == ParameterBytes(trained=18, frozen=2, gathered=2, exchanged=2)
    assert parameter_bytes(4, "adam", half_exchange=True).exchanged == 2


def test_what_is_settled_stays() -> None:
    plan = search(
        gpt(12, 768, 12), a100s(8), 64, MIXED_ADAM, SearchLimits(micro=2, shard=False, recompute=True, max_pp=1)
    )
    assert {(e.candidate.micro, e.candidate.shard, e.candidate.recompute, e.candidate.pp) for e in plan.considered} == {
        (2, False, True, 1)
    }


def test_the_optimizer_takes_its_time_once_a_step_on_the_fullest_rank() -> None:
    slow = Hardware(
        num_devices=4, per_machine=4, memory_bytes=1e18, inside=FREE, between=FREE, overlap=0.0,
        tensor_update_seconds=0.5, parameter_update_seconds=0.01,
    )  # fmt: skip
    blocks = [
        replace(block(parameters=100.0), trained_tensors=2.0),
        replace(block(parameters=300.0), trained_tensors=1.0),
    ]
    for batch in (4, 8):
        assert step(blocks, batch, slow, dp=4).update == pytest.approx(3 * 0.5 + 400 * 0.01)
    # A share of each tensor's weights, but of every tensor; a stage has its own.
    assert step(blocks, 4, slow, dp=4, shard=True).update == pytest.approx(3 * 0.5 + 400 * 0.01 / 4)
    assert step(blocks, 4, slow, pp=2).update == pytest.approx(0.5 + 300 * 0.01)
    crowded = replace(slow, cores=2.0)
    assert step(blocks, 4, crowded, dp=4).update == pytest.approx(2 * step(blocks, 4, slow, dp=4).update)
    found = step(blocks, 4, slow, dp=4)
    assert found.seconds == pytest.approx(found.compute + found.update)


def test_shared_layers_cost_the_processor_for_each_sum_of_every_micro_batch() -> None:
    calls = Hardware(
        num_devices=4, per_machine=4, memory_bytes=1e18, inside=FREE, between=FREE, overlap=0.0, sharing_seconds=0.5
    )
    blocks = [replace(block(), exchanges=2.0)]
    assert step(blocks, 8, calls, dp=4).tp == 0
    assert step(blocks, 8, calls, tp=4).tp == pytest.approx(8 * 2 * 0.5)
    assert step(blocks, 8, calls, tp=2, dp=2).tp == pytest.approx(4 * 2 * 0.5)
    assert step(blocks, 8, calls, tp=4, recompute=True).tp == pytest.approx(8 * 2 * 0.5 * 3 / 2)
