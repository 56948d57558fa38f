"""Pytest plugin for ``make test-floors``, which adapts the suite to the oldest supported libraries."""

import inspect
import re

import click.testing
import pytest

# Warnings that old libraries raise about their own code.
IGNORED = (
    "DTensor random operators",
    "TypedStorage is deprecated",
    "Could not find a config file in",
    r"'\w+' (argument is )?deprecated",
)
REFUSED_LAYOUT = re.compile(r"a layout with .* needs PyTorch [\d.]+ or newer")
# Tests of behaviour that the old libraries lack, by the start of their names.
SKIPPED = {
    "test_huggingface_task_has_the_update_of_trl[messages": "transformers 4 also counts each row's first token",
    "test_huggingface_task_has_the_update_of_trl[text": "transformers 4 also counts each row's first token",
    "test_one_round_equals_the_trainer[{'case': 't5', 'label_smoothing_factor': 0.1, 'gradient_accumulation": (
        "the label smoothing of transformers 4 ignores num_items_in_batch"
    ),
    "test_tensors_that_transformers_fuses_need_the_tasks_code": "transformers 4 fuses no tensors",
    "test_virtual_tokens[seq2seq-PrefixTuningConfig]": "peft 0.17.0 uses a cache attribute that transformers removed",
    "test_llama_with_its_own_token_mean_loss[True-False": "with the old libraries, it runs one example at a time",
    "test_ranks_are_children_of_torchrun": "a process of psutil 5 has no net_connections",
    "test_the_flight_recorders_of_gloo_and_nccl": "gloo has no Flight Recorder in torch 2.6",
    "test_the_commands_measure_choose_and_record": "foedus refuses FSDP on torch 2.6",
    "test_rounding_to_the_models_own_dtype_is_no_update[shards": "foedus refuses FSDP on torch 2.6",
    "test_float32_weights_go_back_where_products": "foedus refuses FSDP on torch 2.6",
    **dict.fromkeys(
        [
            f"{test}[{case}"
            for test in ("test_a_resumed_job_ends_in_the_same_bits", "test_every_way_to_spread_a_model_gives_it_back")
            for case in ("shards", "tensor", "replicas-tensor", "pipeline-shards")
        ],
        "foedus refuses FSDP and tensor parallelism on torch 2.6",
    ),
    "test_other_ranks_and_layouts_go_on_with_the_same_bits": "foedus refuses FSDP on torch 2.6",
    "test_no_rank_ever_holds_a_second_model[shards": "foedus refuses FSDP on torch 2.6",
    "test_boxes_tile_a_tensor_that_two_axes": "foedus refuses FSDP on torch 2.6",
}


def pytest_configure(config):
    for message in IGNORED:
        config.addinivalue_line("filterwarnings", f"ignore:{message}")
    if "mix_stderr" in inspect.signature(click.testing.CliRunner).parameters:
        separate_streams()


def pytest_collection_modifyitems(items):
    for item in items:
        for start, reason in SKIPPED.items():
            if item.name.startswith(start):
                item.add_marker(pytest.mark.skip(reason))


def separate_streams():
    """Make click 8.1's test runner capture stdout and stderr separately, as later versions do."""
    initialize = click.testing.CliRunner.__init__
    click.testing.CliRunner.__init__ = lambda self, **options: initialize(self, mix_stderr=False, **options)
    click.testing.Result.output = property(lambda result: result.stdout + result.stderr)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    """Skip a test whose layout foedus refuses on this version of torch."""
    report = yield
    if call.excinfo and (refusal := REFUSED_LAYOUT.search(str(call.excinfo.value))):
        report.outcome, report.longrepr = "skipped", (str(item.path), item.location[1], refusal[0])
    return report
