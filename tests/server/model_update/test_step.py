"""The model step derives noise, the server half, buffers and the optimizer from the plan, whatever the mode."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from foedus.aggregators import rule
from foedus.aggregators.decision import WeightedSum
from foedus.algorithms import registry
from foedus.algorithms.interface import Algorithm
from foedus.errors import RoundFailed
from foedus.models.layout import Layout, Role, TensorSpec
from foedus.models.modelfile import Model, ModelFile, write_model
from foedus.server.model_update.aggregate import StepContext
from foedus.server.model_update.algorithm_state import AlgorithmState
from foedus.server.model_update.central_dp import CentralDpRound
from foedus.server.model_update.plain import SiteUpdate, aggregate_by_rule, aggregate_clipped
from foedus.server.model_update.step import advance_model
from foedus.server.model_update.update_file import UpdateFile
from plain_runs import plain_plan

D = 40_000
LAYOUT = Layout(
    (
        TensorSpec("w", (D,), "float32", Role.TRAINABLE),
        TensorSpec("variance", (1,), "float32", Role.BUFFER),
        TensorSpec("batches", (1,), "int64", Role.COUNTER),
    )
)


class Doubling(Algorithm):
    """Doubles the update, and sums the total weights of all rounds."""

    name = "doubling"

    def update(self, state, round):
        return 2 * round.update_D, {"weight": state.get("weight", 0) + np.array([round.total_weight])}


@pytest.fixture(autouse=True)
def doubling(monkeypatch):
    monkeypatch.setitem(registry.BUILT_IN, "doubling", Doubling)


@pytest.fixture
def context(tmp_path):
    arrays = {"w": np.zeros(D, np.float32), "variance": np.ones(1, np.float32), "batches": np.array([3])}
    model = write_model(tmp_path / "base", Model.of(LAYOUT, arrays))
    return StepContext(1, model, None, None, None, lambda name: tmp_path / f"1-{name}", None)


def make_plan(**keys):
    return plain_plan(name="p", task="toy", rounds=3, training={"steps": 1}, **keys)


def make_private(context, privacy=(), **keys):
    privacy = {"unit": "site", "clip_norm": 2.0, "noise_multiplier": 0.5} | dict(privacy)
    plan = make_plan(privacy=privacy, cohort={"count": 4}, **keys)
    return plan, replace(context, central_dp=CentralDpRound(plan, plan.site_privacy, 1, 2.0, {1: bytes(32)}, ()))


def write_updates(context, values, variances=None, discounts=None):
    """Site i has 10 (i + 1) examples, and the same value in every coordinate."""
    updates = {}
    for index, value in enumerate(values):
        path = context.scratch(f"update-{index}")
        floats = np.append(np.full(D, value), variances[index] if variances else 5).astype("<f4")
        path.write_bytes(floats.tobytes() + np.int64(9).tobytes())
        discount = discounts[index] if discounts else 1.0
        updates[f"s{index}"] = SiteUpdate(UpdateFile.open(path, LAYOUT), 10 * (index + 1), 1, discount)
    return updates


def aggregate(context, updates, aggregator=None):
    return aggregate_by_rule(aggregator or rule("mean"), context, updates, seed=0, num_invalid=0, reference_site=None)


def read(step):
    return ModelFile.open(step.model.path).read()


@pytest.mark.parametrize(("buffers", "variance"), [("average", 5), ("local", 1)])
def test_plan_decides_server_half_optimizer_and_buffers(context, buffers, variance):
    plan = make_plan(
        algorithm={"name": "doubling"},
        server_optimizer={"name": "fedavgm", "learning_rate": 0.25},
        aggregator={"buffers": buffers},
    )
    step = advance_model(plan, context, aggregate(context, write_updates(context, [3, 6])))
    np.testing.assert_allclose(read(step).trainable_D, 0.25 * 2 * 5, rtol=1e-6)
    assert read(step).buffers_B == pytest.approx([variance])
    assert step.state is not None
    assert AlgorithmState.open(step.aggregator_state.path).read()["weight"] == 30
    assert step.noised is None


@pytest.mark.parametrize(
    ("name", "privacy", "expected"),
    [
        ("norm.running_var", {"target_epsilon": 8.0}, 1),
        ("norm.running_var", None, 5),
        ("layer.weight_u", {"target_epsilon": 8.0}, 5),  # spectral_norm's buffers follow the weights
    ],
)
def test_dp_sgd_keeps_the_running_statistics_of_a_frozen_base(context, tmp_path, name, privacy, expected):
    trainable, buffer, counter = LAYOUT.tensors
    frozen = TensorSpec("norm.weight", (1,), "float32", Role.FROZEN)
    layout = Layout((trainable, replace(buffer, name=name), counter, frozen))
    arrays = {"w": np.zeros(D), name: np.ones(1), "batches": np.array([3]), "norm.weight": np.ones(1)}
    context = replace(context, model=write_model(tmp_path / "frozen", Model.of(layout, arrays)))
    step = advance_model(make_plan(privacy=privacy), context, aggregate(context, write_updates(context, [3, 6])))
    assert read(step).buffers_B.tolist() == [expected]


def test_algorithm_keeps_its_state_if_the_rule_selects_nothing(context, tmp_path):
    plan, updates = make_plan(algorithm={"name": "doubling"}), write_updates(context, [3, 6])
    first = advance_model(plan, context, aggregate(context, updates))
    context = replace(context, aggregator_state=first.aggregator_state.path, scratch=lambda name: tmp_path / name)
    nothing = WeightedSum(np.zeros(2))
    empty = replace(aggregate(context, updates), combination=nothing, buffers=nothing, sites=(), total_weight=0)
    second = advance_model(plan, context, empty)
    assert not read(second).trainable_D.any()
    assert second.aggregator_state.sha256 == first.aggregator_state.sha256


def test_central_dp_adds_noise_for_the_norm_bound_and_keeps_buffers(context):
    plan, context = make_private(context)
    clipped = aggregate_clipped(context.central_dp, context, write_updates(context, [50, 70]))
    step = advance_model(plan, context, clipped)
    model = read(step)
    assert model.trainable_D.std() == pytest.approx(0.5 * 2 / 4, rel=0.02)
    assert model.trainable_D.mean() == pytest.approx(2 * 2 / D**0.5 / 4, abs=4 * 0.25 / D**0.5)
    assert (model.buffers_B.tolist(), model.counters_C.tolist()) == ([1], [3])
    assert step.noised.next_clip_norm == 2
    wider = read(advance_model(plan, context, replace(clipped, norm_bound=6.0)))
    assert wider.trainable_D.std() == pytest.approx(0.5 * 6 / 4, rel=0.02)


@pytest.mark.parametrize("missing", ["norm bound", "noise key", "norm of each update", "server half"])
def test_central_dp_is_never_skipped(context, missing):
    keys = {"algorithm": {"name": "doubling"}} if missing == "server half" else {}
    plan, context = make_private(context, {"clipping": "adaptive", "noise_multiplier": 0.1}, **keys)
    updates = write_updates(context, [1, 2])
    result = aggregate_clipped(context.central_dp, context, updates)
    if missing == "norm bound":
        result = aggregate(context, updates, rule("mean", clip_norm=2.0))
    if missing == "noise key":
        context = replace(context, central_dp=None)
    if missing == "norm of each update":
        result = replace(result, norms_N=None)
    with pytest.raises(RoundFailed, match=missing):
        advance_model(plan, context, result)
    assert not context.scratch("model").exists()


@pytest.mark.parametrize(
    ("aggregator", "discount", "expected"),
    [
        (rule("mean", weighting="uniform"), 0.5, (1 + 2 + 4 + 9 + 0.5 * 20) / 4.5),
        (rule("mean", weighting="uniform", clip_norm=4 * D**0.5), 1, (1 + 2 + 4 + 9 + 0.5 * 20) / 4.5),
        (rule("trimmed-mean", f=1), 1, (2 + 4 + 9) / 3),
        (rule("trimmed-mean", f=1), 0.5, 4),
        (rule("trimmed-mean", f=1, clip_norm=4 * D**0.5), 1, 4),
    ],
)
def test_buffers_of_a_stale_or_clipped_update(context, aggregator, discount, expected):
    updates = write_updates(context, [1, 1, 2, 3, 8], [1, 2, 4, 9, 20], [1, 1, 1, 1, discount])
    step = advance_model(make_plan(), context, aggregate(context, updates, aggregator))
    assert read(step).buffers_B == pytest.approx([expected])


def test_step_model_has_one_caller():
    root = Path(__file__).parents[3]
    folders = [root / name for name in ("server", "researcher", "simulations", "examples", "benchmarks")]
    files = [path for folder in folders for path in folder.rglob("*.py")]
    assert {path for path in files if "step_model(" in path.read_text()} == {
        root / "server" / "model_update" / name for name in ("combine.py", "step.py")
    }
