"""Proportional clipping, wider clip norms for skewed errors, and the server's weight decay."""

from functools import partial

import foedus
import numpy as np
import pytest
import torch
from foedus.algorithms.interface import ServerRound
from foedus.algorithms.tuning.algorithm import NOISE, SIZE, STATISTICS, AutoTune, read_tuning
from foedus.algorithms.tuning.run_structure import select_debiasing
from foedus.algorithms.tuning.statistics import RecordGradient, encode_record
from foedus.client_sdk.dpsgd.paths.clipping import ClipBound, ClipGroup, clip_factors
from foedus.models.structure import DEBIASED, find_structure
from foedus.plan import LocalTraining, Plan
from foedus.planning.resolver import resolve
from opt_outs import PLAIN
from sklearn.linear_model import LogisticRegression
from torch import nn
from torch.utils.data import TensorDataset

NORMAL = np.random.default_rng(0).normal(size=2000)
INPUT_NORM = 3.0
NEW_CLASSIFIER = np.full(100, np.log(2)), np.full(100, 0.5)


def compute_losses(model, batch):
    return nn.functional.binary_cross_entropy_with_logits(model(batch[0])[:, 0], batch[1], reduction="none")


def make_task(model, data=None):
    return foedus.TorchTask(
        name="a",
        model=model,
        loss=lambda model, batch: compute_losses(model, batch).mean(),
        example_losses=compute_losses,
        train_data=lambda: data,
    )


def build_network(outputs=1):
    return nn.Sequential(nn.Linear(5, 16), nn.ReLU(), nn.Linear(16, outputs))


def build_linear(inputs=5):
    return nn.Linear(inputs, 1)


def serve(losses, errors, *, build=build_network, suffix=DEBIASED, last=2, body=3.0, noise=0.0005):
    """Return the server's update and settings after each round, if the sites measure these records and do not move."""
    model = make_task(build).initial(0)
    layers = "head=0,first=" if isinstance(build(), nn.Linear) else "head=2,first=0"
    algorithm = AutoTune(rounds=31, structure=layers + suffix, common_distance=True)
    structure = find_structure(model.layout.with_structure(algorithm.structure))
    records = RecordGradient(losses, {"bias": errors, "head": INPUT_NORM * errors, "body": body * errors}, {}, {})
    statistics = {first: encode_record(structure, records, initial=first).mean(0) for first in (True, False)}
    state, results = {}, []
    for number in range(1, last + 1):
        round = ServerRound(
            number=number,
            received_D=model.trainable_D,
            update_D=np.zeros_like(model.trainable_D),
            extras={STATISTICS: statistics[not state], NOISE: np.full(2, noise), SIZE: np.ones(1)},
            sites=("a",),
            total_weight=1,
            max_weight=1,
            clipped=False,
            training=LocalTraining(steps=1),
            notify=print,
            layout=model.layout,
            sites_choose_steps=True,
        )
        update, state = algorithm.update(state, round)
        results.append((update / model.trainable_D, read_tuning(structure, state)))
    return results


def find_largest_error(losses, errors, **options):
    return serve(losses, errors, **options)[-1][1].groups["bias"].clip_norm


def square(residuals):
    return residuals**2, 2 * np.abs(residuals)


def clip(body, errors, body_limit=1.0, error_limit=1.0):
    """Return the norms of the clipped gradients of a body and a bias."""
    groups = ClipGroup(frozenset("w"), body_limit, 0.8), ClipGroup(frozenset("b"), error_limit, 0.6, limits_others=True)
    norms = torch.stack([body, errors])
    return norms * clip_factors(norms, ClipBound(1.0, groups=groups))[0]


def test_a_surprising_outcome_keeps_its_weight():
    errors = torch.tensor([0.02, 0.5, 0.98])
    torch.testing.assert_close(clip(30 * errors, errors), torch.stack([0.8 * errors, 0.6 * errors]))


def test_an_example_without_a_label_still_trains_the_body():
    assert clip(torch.tensor([5.0]), torch.zeros(1))[:, 0].tolist() == pytest.approx([0.8, 0])


@pytest.mark.parametrize("body_limit", [1e-12, 1.0, 1e24])
@pytest.mark.parametrize("error_limit", [1e-12, 1.0, 1e24])
def test_proportional_clipping_keeps_the_bound(body_limit, error_limit):
    norms = torch.cat([torch.zeros(1), torch.logspace(-23, 19, 43)])
    clipped = clip(*torch.cartesian_prod(norms, norms).T, body_limit, error_limit)
    assert (clipped <= torch.tensor([[0.80001], [0.60001]])).all()


@pytest.mark.parametrize(
    ("outputs", "suffix", "expected"), [(1, DEBIASED, 22), (3, DEBIASED, 14), (20, DEBIASED, 0), (1, "", 0)]
)
def test_the_last_rounds_clip_proportionally(outputs, suffix, expected):
    results = serve(*NEW_CLASSIFIER, build=lambda: build_network(outputs), suffix=suffix, last=30)
    assert [tuning.is_proportional for _, tuning in results] == [False] * (30 - expected) + [True] * expected


def test_many_classes_get_proportional_clipping():
    _, tuning = serve(np.full(9, np.log(20)), np.full(9, 0.97), build=lambda: build_network(20), last=17)[-1]
    assert tuning.is_proportional
    assert tuning.groups["bias"].clip_norm > 2**0.5  # the largest error of a cross-entropy


@pytest.mark.parametrize(
    ("records", "inputs", "expected"),
    [(NEW_CLASSIFIER, 5, 22), (NEW_CLASSIFIER, 384, 14), (square(10 * NORMAL), 5, 14)],
    ids=["logistic", "wide", "regression"],
)
def test_only_a_small_logistic_model_clips_proportionally_from_round_ten(records, inputs, expected):
    results = serve(*records, build=lambda: build_linear(inputs), last=30)
    assert sum(tuning.is_proportional for _, tuning in results) == expected


def test_a_narrow_linear_model_of_a_skewed_target_takes_stable_steps():
    """Gradient descent on a squared error diverges if the learning rate times the inputs' variance exceeds 1."""
    _, tuning = serve(*square(np.exp(1.2 * NORMAL)), build=lambda: build_linear(9), last=30, noise=1e-4)[-1]
    head, variance = tuning.groups["head"], 2  # of two equal inputs among nine
    assert 0.1 < variance * head.step / head.clip_norm < 1


def test_many_classes_at_small_sites_keep_ordinary_clipping():
    records = np.full(9, np.log(20)), np.full(9, 0.97)
    _, tuning = serve(*records, build=lambda: build_network(20), last=17, noise=0.02)[-1]
    assert not tuning.is_proportional


def list_rates(tuning):
    return {group: one.step / one.clip_norm for group, one in tuning.groups.items()}


def test_skewed_errors_leave_a_wide_linear_model_its_learning_rates():
    records = square(10_000 * np.exp(1.2 * NORMAL))
    build = partial(build_linear, 48)
    wide, plain = (serve(*records, build=build, suffix=suffix, last=3)[-1][1] for suffix in (DEBIASED, ""))
    assert wide.groups["bias"].clip_norm > 2 * plain.groups["bias"].clip_norm
    assert list_rates(wide) == pytest.approx(list_rates(plain), rel=1e-4)


@pytest.mark.parametrize(("build", "num_rounds"), [(build_linear, 2), (build_network, 1)])
def test_the_first_rounds_train_only_the_bias(build, num_rounds):
    *first, later = (list_rates(tuning) for _, tuning in serve(*NEW_CLASSIFIER, build=build, last=num_rounds + 1))
    for rates in first:
        assert rates.pop("bias") == pytest.approx(4, rel=0.05)  # Newton's step for a log loss at a risk of one half
        assert all(rate < 0.01 * later[group] for group, rate in rates.items())


def test_no_error_of_a_binary_log_loss_is_clipped():
    assert 1 <= find_largest_error(*NEW_CLASSIFIER, last=17) < 1.2


@pytest.mark.parametrize("unit", [1, 10_000])
def test_clipping_keeps_most_of_a_skewed_mean(unit):
    losses, errors = square(unit * np.exp(1.2 * NORMAL))
    assert errors.clip(max=find_largest_error(losses, errors)).mean() > 0.9 * errors.mean()
    assert errors.clip(max=find_largest_error(losses, errors, suffix="")).mean() < 0.7 * errors.mean()


def test_the_clip_norm_of_a_body_follows_targets_in_dollars():
    _, tuning = serve(*square(np.full(10, 15_000.0)), body=20_000)[-1]
    assert tuning.groups["body"].clip_norm == pytest.approx(0.7 * 30_000 * 20_000, rel=0.1)


def test_stray_targets_stay_clipped():
    with_strays = np.append(NORMAL, np.full(60, 999))
    assert find_largest_error(*square(with_strays)) == pytest.approx(find_largest_error(*square(NORMAL)), rel=0.1)


def test_the_first_errors_of_an_exponential_term_are_no_tail():
    errors = np.exp(8 + 2 * NORMAL)
    assert find_largest_error(errors / 6, errors) < 3


def test_untrained_hidden_weights_decay_until_the_last_measurement():
    changes = np.array([change for change, _ in serve(*NEW_CLASSIFIER, last=20)])
    expected = np.zeros_like(changes)
    expected[3:17, : 5 * 16] = -0.1
    np.testing.assert_allclose(changes, expected, atol=1e-6)


def test_trained_weights_do_not_decay():
    def build():
        model = build_network()
        model[0].weight.data += 0.05 * model[0].weight.sign()
        return model

    assert not np.any([change for change, _ in serve(*NEW_CLASSIFIER, build=build, last=6)])


@pytest.mark.parametrize(("stated", "suffix"), [({}, DEBIASED), ({"clip_norm": 1.0}, "")])
def test_only_an_automatic_clip_norm_is_debiased(stated, suffix):
    privacy = {"unit": "example", "target_epsilon": 8, "tune": "auto"} | stated
    plan = resolve(Plan.model_validate(PLAIN | {"name": "n", "task": "t", "privacy": privacy}), 5).plan
    assert select_debiasing(plan, "head=2,first=0") == "head=2,first=0" + suffix


@pytest.mark.slow
@pytest.mark.parametrize("size", [1500, 15_000])
def test_a_network_predicts_true_risks(size):
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(4 * size, 5, generator=generator)
    risks = (inputs[:, 0] - 0.5 * inputs[:, 1] - 2).sigmoid()
    labels = torch.bernoulli(risks, generator=generator)
    tasks = {
        f"site-{first}": make_task(build_network, TensorDataset(inputs[first::4], labels[first::4]))
        for first in range(4)
    }
    history = foedus.simulate(tasks, rounds="auto", aggregator="robust", privacy={"target_epsilon": 8.0})
    logits = tasks["site-0"].load_module(history.model)(inputs).detach()
    assert float(logits.sigmoid().mean() / risks.mean()) == pytest.approx(1, abs=0.1)
    assert 0.8 < LogisticRegression(C=1e6).fit(logits, labels).coef_[0, 0] < 1.25


@pytest.mark.middle
def test_a_small_regression_fits_targets_far_from_zero():
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(1000, 10, generator=generator) + 0.2  # as after a noisy common scale
    targets = 137 + 3 * inputs[:, 0] + 3 * torch.randn(1000, generator=generator)
    tasks = {
        f"site-{index}": foedus.TorchTask(
            name="a",
            model=lambda: build_linear(10),
            loss=lambda model, batch: nn.functional.mse_loss(model(batch[0])[:, 0], batch[1]),
            train_data=lambda part=part: TensorDataset(*part),
        )
        for index, part in enumerate(zip(*(one.split([100, 200, 300, 400]) for one in (inputs, targets)), strict=True))
    }
    history = foedus.simulate(tasks, rounds="auto", aggregator="robust", privacy={"target_epsilon": 8.0})
    errors = tasks["site-0"].load_module(history.model)(inputs).detach()[:, 0] - targets
    assert 1 - errors.square().mean() / targets.var() > 0.42  # least squares explains half of the variance
