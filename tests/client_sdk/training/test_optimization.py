"""Custom optimizers, schedules across rounds, gradient accumulation and mixed precision, against a plain loop."""

import math
from dataclasses import replace

import numpy as np
import pytest
import torch
from foedus.errors import ConfigError
from foedus.plan import ExamplePrivacy
from torch import nn
from training_loop import (
    Loss,
    Records,
    Signum,
    grouped_adamw,
    make_job,
    make_task,
    reference,
    train_with_interruption,
    update_error,
)

BF16, FP16 = torch.bfloat16, torch.float16
PROXIMAL = {"batch_size": 16, "proximal_mu": 0.5, "max_gradient_norm": 0.5}
# The task's fields, the reference's arguments, and the tolerance.
FEATURES = {
    "groups": ({"optimizer": grouped_adamw}, {}, 1e-4),
    "python-state": ({"optimizer": Signum}, {}, 1e-4),
    "accumulation": ({"micro_batch_size": 5}, {}, 1e-4),
    "bf16-autocast": ({"precision": "bf16"}, {"autocast": BF16}, 1e-4),
    "fp16-autocast": ({"precision": "fp16"}, {"autocast": FP16, "scale": 1024.0}, 1e-3),
    "bf16-weights": ({"dtype": BF16}, {}, 1e-4),
    "fp16-weights": ({"dtype": FP16}, {"scale": 1024.0}, 1e-3),
    "all": ({"dtype": BF16, "optimizer": Signum, "micro_batch_size": 5}, {}, 1e-2),
}


def received_by(task):
    """A model whose float32 values a half-precision parameter cannot hold, as after a round."""
    return replace(task.initial(0), trainable_D=make_task().initial(0).trainable_D)


@pytest.mark.parametrize("feature", FEATURES)
def test_feature_matches_a_plain_loop_with_fedprox_and_resumes_exactly(feature, tmp_path):
    fields, arguments, tolerance = FEATURES[feature]
    task, job = make_task(**fields), make_job(**PROXIMAL)
    received = received_by(task)
    trained = task.train(received, job).model
    assert update_error(trained, reference(task, received, job, **arguments), received) < tolerance
    resumed = train_with_interruption(task, received, job, tmp_path).model
    np.testing.assert_array_equal(resumed.trainable_D, trained.trainable_D)


def test_a_schedule_over_the_run_continues_from_round_to_round():
    def factor(step):  # 4 steps of warm-up, then a cosine over the other 8
        return (step + 1) / 4 if step < 4 else (1 + math.cos(math.pi * (step - 4) / 8)) / 2

    task = make_task(optimizer=grouped_adamw)
    received = task.initial(0)
    for number, first in ((1, 0), (2, 3), (4, 9), (5, 9)):  # an extended run repeats the last round's rates
        job = make_job(number, 4, steps=3, schedule="cosine", warmup_steps=4, schedule_span="run")
        expected = reference(task, received, job, factor=lambda step, first=first: factor(first + step))
        assert update_error(task.train(received, job).model, expected, received) < 1e-4


def test_bfloat16_parameters_keep_small_updates():
    job = make_job(steps=10, optimizer="adamw", learning_rate=2e-5)
    task, single = make_task(BF16), make_task()
    received = received_by(task)
    trained = task.train(received, job).model
    assert np.mean(trained.trainable_D != received.trainable_D) > 0.99
    assert update_error(trained, single.train(single.initial(0), job).model.trainable_D, received) < 0.1


def test_the_loss_scale_keeps_gradients_that_underflow_in_float16():
    task, job = make_task(loss=Loss(factor=1e-7), precision="fp16"), make_job(learning_rate=1e5)
    received = task.initial(0)
    expected = reference(task, received, job)
    unscaled = replace(received, trainable_D=reference(task, received, job, autocast=FP16))
    assert update_error(task.train(received, job).model, expected, received) < 0.01
    assert update_error(unscaled, expected, received) > 0.9


def test_a_step_that_overflows_is_repeated_and_updates_buffers_once():
    def build():
        return nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 3))

    task, job = make_task(model=build, loss=Loss(factor=100.0)), make_job(steps=2, learning_rate=1e-4)
    received = task.initial(0)
    half, single = replace(task, precision="fp16").train(received, job).model, task.train(received, job).model
    assert update_error(half, single.trainable_D, received) < 0.01
    assert half.counters_C.tolist() == [2]
    np.testing.assert_allclose(half.buffers_B, single.buffers_B, atol=1e-3)


def test_accumulation_limits_the_forward_pass_and_weighs_tokens():
    sizes = []

    def loss(model, batch):  # most rows have no label, so micro-batches differ in their number of labels
        sizes.append(len(batch[1]))
        return nn.functional.cross_entropy(model(batch[0]), batch[1], ignore_index=1)

    task, job = make_task(loss=loss), make_job(batch_size=25)
    received = task.initial(0)
    result = replace(task, micro_batch_size=2).train(received, job)
    assert max(sizes) == 2
    assert update_error(result.model, reference(task, received, job), received) < 1e-4
    assert result.metrics["loss"] == pytest.approx(task.train(received, job).metrics["loss"])


def with_hook(parameters, _training):
    for parameter in parameters.values():
        parameter.register_post_accumulate_grad_hook(lambda p: p.detach().sub_(p.grad))
    return torch.optim.SGD(parameters.values())


@pytest.mark.parametrize(
    ("optimizer", "message"),
    [
        (with_hook, "gradient hooks"),
        (lambda parameters, _: torch.optim.LBFGS(parameters.values()), "closure"),
        (lambda parameters, _: torch.optim.SGD([parameters["0.weight"]]), "leaves out 5 .* '0.bias'"),
        (lambda _parameters, _: torch.optim.SGD(nn.Linear(1, 1).parameters()), "not among the parameters"),
        (lambda parameters, _: (torch.optim.SGD(parameters.values()), None), "returned a tuple"),
    ],
)
def test_unsupported_optimizers_are_refused(optimizer, message):
    task = make_task(optimizer=optimizer)
    with pytest.raises(ConfigError, match=message):
        task.train(task.initial(0), make_job())


@pytest.mark.parametrize(
    "fields",
    [{"num_workers": -1}, {"micro_batch_size": 0}, {"precision": "half"}, {"optimizer": Signum, "train_function": id}],
)
def test_invalid_settings_are_refused(fields):
    with pytest.raises(ConfigError, match=next(iter(fields))):
        make_task(**fields)


# All 12 examples are drawn in every step, and the noise is negligible.
PRIVATE = replace(make_job(steps=4, **PROXIMAL), privacy=ExamplePrivacy(noise_multiplier=1e-6, clip_norm=2.0))


def twelve():
    return torch.utils.data.Subset(Records(), range(12))


@pytest.mark.slow
@pytest.mark.sample("False-all")
@pytest.mark.parametrize("feature", [*FEATURES, "workers"])
@pytest.mark.parametrize("batched", [False, True])
def test_feature_matches_a_plain_dp_sgd_loop_and_resumes(feature, batched, tmp_path, caplog):
    caplog.set_level("INFO", "foedus")
    fields, arguments, _ = FEATURES.get(feature, ({"num_workers": 2}, {}, 0))
    task = make_task(train_data=twelve, **fields)

    def example_losses(model, batch):
        return nn.functional.cross_entropy(model(batch[0].to(task.loss.dtype)).float(), batch[1], reduction="none")

    task = replace(task, example_losses=example_losses if batched else None)
    received = received_by(task)
    expected = reference(task, received, PRIVATE, [range(12)] * 4, clip=2.0, **arguments)
    tolerance = 1e-2 if "bf16" in feature or feature == "all" else 2e-3
    assert (
        update_error(train_with_interruption(task, received, PRIVATE, tmp_path).model, expected, received) < tolerance
    )
    assert {one.fields["path"] for one in caplog.records if one.msg == "dp_sgd_path_chosen"} == {"graph"}


def test_a_custom_optimizer_sees_only_noisy_gradients():
    """Some optimizers hook into autograd's accumulator nodes, where no check can find them."""
    nodes, leaked = [], []

    def eager(parameters, training):
        for parameter in parameters.values():
            nodes.append(torch.autograd.graph.get_gradient_edge(parameter).node)
            nodes[-1].register_prehook(leaked.append)
        return torch.optim.SGD(parameters.values(), training.learning_rate)

    task = make_task(train_data=twelve, optimizer=eager)
    received = task.initial(0)
    assert (task.train_privately(received, PRIVATE).model.trainable_D != received.trainable_D).any()
    assert not leaked
    task.train(received, make_job())
    assert leaked


def test_schedule_span_is_left_out_of_digests_while_it_is_the_default():
    assert "schedule_span" not in make_job().training.model_dump()
    assert make_job(schedule_span="run").training.model_dump()["schedule_span"] == "run"
