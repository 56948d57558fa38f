"""Secure aggregation precision with real sites: the result matches the plain mean, or the run reports why not."""

from __future__ import annotations

import numpy as np
import pytest
from foedus.models.layout import Role, infer_layout
from foedus.models.modelfile import Model
from foedus.planning.notices.secagg import check_plan_precision
from loopback import plan
from real_sites import serving
from secure_trial import SecureTrial

EXAMPLES = [1100, 2000, 5000, 10_000, 50_000]
CODES = {"weight_capped"} | {
    f"secagg_{name}"
    for name in (
        "clipped",
        "saturated",
        "rounding",
        "equal_weights",
        "counters_kept",
        "clipping_unreported",
    )
}
SOURCE = """
import numpy as np
from foedus import ArrayTask
from foedus.models.layout import Role

def initial(seed):
    state = dict(variance=np.ones(2, np.float32), steps=np.array([-1, 3])) if {buffers} else dict()
    return dict(w=np.zeros({d}, np.float32), **state)

def train(arrays, job):
    arrays["w"] += np.random.default_rng({site}).standard_normal({d}) * {norm} / {d} ** 0.5
    if {buffers}:
        arrays["variance"] = np.float32([1e-4, 1e9]) * {site}
    return arrays, {examples}

toy = ArrayTask(name="toy", initial=initial, train=train, roles=dict(variance=Role.BUFFER) if {buffers} else None)
"""


def draw(n, norm, d=300):
    return np.stack([np.random.default_rng(site).standard_normal(d) * norm / d**0.5 for site in range(n)])


async def run(folder, examples, norm, *, d=300, buffers=False, policy="", **settings):
    """Return the model after one round (the reason if the run failed), and the codes of the precision notices."""
    arrays = {"w": np.zeros(d, np.float32)}
    if buffers:
        arrays |= {"variance": np.ones(2, np.float32), "steps": np.array([-1, 3])}
    model = Model.of(infer_layout(arrays, {"variance": Role.BUFFER}), arrays)
    async with SecureTrial(folder) as trial:
        for site, count in enumerate(examples):
            source = SOURCE.format(site=site, d=d, norm=norm, examples=count, buffers=buffers)
            trial.homes.append(await trial.add_site(f"s{site}", source=source, policy=policy))
        trial.sign()
        wanted = plan(**{"protection": "masks", "cohort": {"minimum": len(examples)}} | settings)
        async with serving(trial.local, *trial.homes):
            shown = await trial.local.ended(await trial.local.submit(wanted, model))
        result = trial.local.model(shown.last_sha256) if shown.state == "finished" else shown.reason
        return result, {notice.code for notice in shown.notices} & CODES


def assert_close(model, expected_D):
    assert np.linalg.norm(model.trainable_D - expected_D) < 0.01 * np.linalg.norm(expected_D)


def clip(updates_ND, norm):
    return updates_ND * np.minimum(1, norm / np.linalg.norm(updates_ND, axis=1, keepdims=True))


@pytest.mark.sample("examples0-1000.0-10-settings0")
@pytest.mark.parametrize(
    ("examples", "norm", "d", "settings"),
    [
        ([1, 2 * 10**6, 10**7], 1e3, 10, {}),
        ([1, 2 * 10**6, 10**7], 1e3, 10, {"protection": "none"}),
        ([1, 1, 1], 1e-3, 10**6, {}),
        ([1, 10**11, 10**12], 50, 20_000, {"aggregator": {"max_examples": 10**12}}),  # 80-bit words
        (EXAMPLES[2:], 50, 300, {"coordinator": "asynchronous", "buffer": {"size": 3}}),
    ],
)
async def test_result_is_the_weighted_mean(tmp_path, examples, norm, d, settings):
    model, codes = await run(tmp_path, examples, norm, d=d, **settings)
    assert_close(model, np.average(draw(len(examples), norm, d), 0, examples))
    assert not codes


async def test_floating_buffers_are_averaged(tmp_path):
    model, codes = await run(tmp_path, EXAMPLES[2:], 1, buffers=True)
    expected = np.array([1e-4, 1e9]) * np.average(range(3), weights=EXAMPLES[2:])
    np.testing.assert_allclose(model.buffers_B, expected, rtol=1e-6)
    assert model.counters_C.tolist() == [-1, 3]
    assert codes == {"secagg_counters_kept"}


async def test_explicit_clip_norm_applies_and_is_reported(tmp_path):
    model, codes = await run(tmp_path, [1, 5000, 50_000], 50, secure={"clip_norm": 2})
    assert_close(model, np.average(clip(draw(3, 50), 2), 0, [1, 5000, 50_000]))
    assert codes == {"secagg_clipped"}


async def test_site_clips_to_the_limit_of_its_own_policy(tmp_path):
    model, codes = await run(
        tmp_path, EXAMPLES, 50, policy="[secure]\nlargest_clip_norm = 20\nexample_weights = true\n"
    )
    assert_close(model, np.average(clip(draw(5, 50), 20), 0, EXAMPLES))
    assert codes == {"secagg_clipped"}


@pytest.mark.parametrize("protection", ["none", "masks"])
async def test_max_examples_applies_and_is_reported(tmp_path, protection):
    model, codes = await run(tmp_path, [10, 2000, 9000], 1, protection=protection, aggregator={"max_examples": 3000})
    assert_close(model, np.average(draw(3, 1), 0, [10, 2000, 3000]))
    assert codes == {"weight_capped"}


SLOW = pytest.mark.slow


@pytest.mark.parametrize(
    ("examples", "norm", "settings", "expected"),
    [
        ([1] * 3, 1e-8, {}, {"rounding"}),
        ([10**7] * 3, 1e5, {}, {"saturated"}),
        pytest.param(
            [1] * 5,
            50,
            {"secure": {"noise": "skellam", "noise_multiplier": 1}},
            {"clipping_unreported", "equal_weights"},
            marks=SLOW,
        ),
    ],
)
async def test_loss_of_precision_is_reported(tmp_path, examples, norm, settings, expected):
    model, codes = await run(tmp_path, examples, norm, **settings)
    assert isinstance(model, Model), model
    assert codes == {f"secagg_{name}" for name in expected}


def test_plan_reports_what_distributed_dp_changes():
    noisy = {"protection": "masks", "secure": {"noise": "skellam", "noise_multiplier": 1}}
    weights, clipping = check_plan_precision(plan(**noisy))
    assert (weights.code, clipping.code) == ("secagg_equal_weights", "secagg_clipping_unreported")
    assert list(check_plan_precision(plan(**noisy, aggregator={"weighting": "uniform"}))) == [clipping]


async def test_notices_do_not_depend_on_the_sum_under_central_dp(tmp_path):
    privacy = {"unit": "site", "noise_multiplier": 1, "clip_norm": 10}
    model, codes = await run(tmp_path, [1] * 5, 1e-6, privacy=privacy, cohort={"count": 5})
    assert isinstance(model, Model), model
    assert not codes


@pytest.mark.slow
async def test_flattened_staleness_weights_are_reported(tmp_path):
    async with SecureTrial(tmp_path) as trial:
        *_, late = await trial.enrol(1, 2, 3, 4)
        trial.sign()
        trial.hold(late)
        buffer = {"size": 3, "max_lead": 1}  # the others wait for the late site after two rounds
        wanted = plan(protection="masks", coordinator="asynchronous", buffer=buffer, cohort={"minimum": 4}, rounds=4)
        async with serving(trial.local, *trial.homes):
            id = await trial.submit(wanted)
            await trial.until(lambda: trial.local.fed.rounds.find(id, 2), "a model without the late site")
            trial.let_go(late)
            shown = await trial.local.ended(id)
        assert "secagg_staleness_capped" in {notice.code for notice in shown.notices}
