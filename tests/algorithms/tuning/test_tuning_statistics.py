"""The statistics of privacy.tune = "auto" have sensitivity 1, and recover the scales of the records."""

import math

import numpy as np
import pytest
from foedus.algorithms.tuning.recipe import divide_sensitivity
from foedus.algorithms.tuning.statistics import RecordGradient, count_statistics, encode_record, estimate_scales
from foedus.models.layout import Layout, Role, TensorSpec
from foedus.models.structure import find_structure

HEAD = {"head.weight": (3, 50), "head.bias": (3,)}
MODELS = {
    "head": HEAD,
    "network": {"0.weight": (50, 7), "0.bias": (50,)} | HEAD,
    "adapters": {"lora_A.weight": (8, 50), "lora_B.weight": (50, 8)},
    "no head": {"0.weight": (50, 7), "0.bias": (50,), "scale": (1,)},
}


def make_structure(shapes):
    return find_structure(Layout(tuple(TensorSpec(n, shape, "float32", Role.TRAINABLE) for n, shape in shapes.items())))


@pytest.mark.parametrize("model", MODELS)
def test_no_record_has_statistics_longer_than_one(model):
    structure, rng = make_structure(MODELS[model]), np.random.default_rng(0)
    values = [0.0, -1.0, 1e-300, 1e-9, 0.5, 1.0, 30.0, 1e30, 1e300, math.inf, math.nan]
    norms = []
    for initial in (True, False) * 150:
        record = RecordGradient(
            float(rng.choice(values)),
            {group: float(rng.choice(values)) for group in structure.groups},
            {layer: float(rng.choice(values)) for layer in structure.layers},
            {layer: rng.choice(values) * rng.uniform(0.1, 1, layer.width) for layer in structure.layers},
        )
        encoded = encode_record(structure, record, initial=initial)
        assert encoded.shape == (count_statistics(structure),)
        norms.append(np.linalg.norm(encoded))
    assert 0.9 < max(norms) <= 1 + 1e-12
    assert np.isfinite(norms).all()
    assert math.hypot(*divide_sensitivity(structure).values()) == pytest.approx(1.0)


@pytest.mark.parametrize("initial", [True, False])
@pytest.mark.parametrize("model", MODELS)
def test_the_records_of_a_batch_do_not_affect_each_other(model, initial):
    structure, rng = make_structure(MODELS[model]), np.random.default_rng(0)
    values = [0.0, -1.0, 1e-9, 0.1, 0.5, 1.0, 30.0, 1e300, math.inf, math.nan]
    losses = rng.choice(values, 100)
    tables = (
        {group: rng.choice(values, 100) for group in structure.groups},
        {layer: rng.choice(values, 100) for layer in structure.layers},
        {layer: rng.choice(values, (100, 1)) * rng.uniform(0.1, 1, layer.width) for layer in structure.layers},
    )
    batch = encode_record(structure, RecordGradient(losses, *tables), initial=initial)
    for row, loss in enumerate(losses):
        record = RecordGradient(loss, *({key: one[row] for key, one in table.items()} for table in tables))
        np.testing.assert_allclose(batch[row], encode_record(structure, record, initial=initial), atol=1e-12)


@pytest.mark.parametrize("scale", [1e-3, 1.0, 250.0])
def test_two_measurements_find_the_mean_and_the_spread_of_the_inputs(scale):
    structure, rng, scales = make_structure(HEAD), np.random.default_rng(0), None
    mean = scale * rng.normal(3, 1, 50)
    inputs = mean + scale * rng.normal(size=(200, 50))
    for _ in range(2):
        centred = inputs - (scales.centres[structure.head] if scales else 0)
        records = [
            RecordGradient(1.1, {"head": 0.8 * np.linalg.norm(one), "bias": 0.8}, {}, {structure.head: one})
            for one in centred
        ]
        exact = np.mean([encode_record(structure, one, initial=scales is None) for one in records], axis=0)
        scales = estimate_scales(structure, scales, rng.normal(exact, 0.01), 0.01)
    spread = scale * math.sqrt(50)
    assert np.linalg.norm(scales.centres[structure.head] - mean) < 0.2 * spread
    assert [scales.norms[name] for name in ("head", "error", "loss")] == pytest.approx([spread, 0.8, 1.1], rel=0.15)


def test_pure_noise_leaves_the_inputs_uncentred_and_the_norms_plausible():
    structure = make_structure(HEAD)
    scales = estimate_scales(structure, None, np.random.default_rng(0).normal(0, 2, count_statistics(structure)), 2.0)
    assert not scales.centres[structure.head].any()
    assert 2 < scales.norms["head"] < 8
