"""The layer and its estimates, against scikit-learn and the columns' true distributions."""

import io
import pickle

import foedus
import numpy as np
import pandas as pd
import pytest
import torch
from foedus.algorithms.scaling.histograms import encode_rows, estimate_columns
from foedus.errors import ConfigError
from raw_columns import CENTRES, SCALES, draw
from sklearn.preprocessing import StandardScaler


def test_output_matches_a_scaler_that_never_saw_the_stray_value():
    columns = draw(3000, 0)[0]
    output = foedus.Standardize(6).fit(pd.DataFrame(columns))(torch.tensor(columns).double()).numpy()
    expected = np.nan_to_num(StandardScaler().fit_transform(columns[1:]))
    np.testing.assert_allclose(output[1:, :4], expected[:, :4], rtol=0.1, atol=0.1)
    assert 4 < output[0, 0] < 10
    assert np.ptp(output[:, 4]) == pytest.approx(1)
    assert np.abs(output[:, 5]).max() < 0.01


def test_output_is_finite_and_keeps_the_order():
    layer = foedus.Standardize(1).fit(np.random.default_rng(0).normal(3e-6, 1e-6, (500, 1)))
    values = torch.tensor([-3e38, -1, 0, 3e-6, 1e-5, 1, 999, 3e38, np.inf, np.nan])
    output = layer(values[:, None])[:, 0]
    assert output.isfinite().all()
    assert (output[:8].diff() > 0).all()
    assert output[8:].tolist() == [0, 0]


@pytest.mark.parametrize("dim", [1, -2])
def test_channels_may_come_before_time(dim):
    series = torch.tensor(draw(600, 0)[0]).reshape(100, 6, 6)
    last = foedus.Standardize(6).fit(series)
    first = foedus.Standardize(6, dim=dim).fit(series.mT)
    torch.testing.assert_close(first(series.mT).mT, last(series))


@pytest.mark.parametrize("shape", [(4, 1), (4, 3, 50), ()])
def test_other_columns_are_refused(shape):
    with pytest.raises(ConfigError, match="expects 3 columns in dimension -1"):
        foedus.Standardize(3)(torch.zeros(shape))


@pytest.mark.parametrize("attack", ["huge", "negative", "zero", "units", "far bins", "random"])
def test_one_of_three_sites_cannot_ruin_the_median(attack):
    random = np.random.default_rng(0)
    honest = [encode_rows(draw(size, size)[0].astype(float)) for size in (900, 300)]
    honest = [one + random.normal(0, noise, one.shape) for one, noise in zip(honest, (0.005, 0.015), strict=True)]
    forged = {
        "huge": 1e9,
        "negative": -1e9,
        "zero": 0,
        "units": encode_rows(1000 * draw(300, 1)[0].astype(float)),
        "far bins": np.where(honest[0] > 0.02, -1e9, 1e9),
        "random": random.normal(0, 1e9, honest[0].shape),
    }[attack]
    centres, scales = estimate_columns(np.median([*honest, forged + np.zeros_like(honest[0])], axis=0))
    assert (np.abs(centres[:4] - CENTRES) < 1.5 * SCALES).all()
    assert (np.abs(np.log2(scales[:4] / SCALES)) < 2).all()


def test_noise_alone_gives_no_scale():
    noise = np.random.default_rng(0).normal(0, 0.1, encode_rows(np.zeros((1, 100))).shape)
    assert (estimate_columns(noise)[1] == 0).mean() > 0.95


@pytest.mark.parametrize("noise", [0, 0.002])
@pytest.mark.parametrize(
    ("common", "others", "num_stray"),
    [
        (0, np.ones(50), 10),
        (1, np.full(60, 2), 10),
        (-1, np.linspace(1, 400, 180), 0),
        (0.01, np.linspace(1, 9, 150), 0),
    ],
    ids=["flag", "code", "never", "detection limit"],
)
def test_column_with_a_common_value_is_scaled_by_the_others(common, others, num_stray, noise):
    column = np.concatenate([np.full(1000 - len(others), common), others, np.full(num_stray, 999.0)])
    counts = encode_rows(column[:, None])
    _, (scale,) = estimate_columns(counts + np.random.default_rng(0).normal(0, noise, counts.shape))
    assert scale == pytest.approx(np.sqrt(np.mean((others - common) ** 2)), rel=0.5)


def test_half_precision_is_refused():
    with pytest.raises(ConfigError, match="cannot hold raw columns"):
        foedus.Standardize(1).half()(torch.ones(1, 1))


@pytest.mark.filterwarnings("ignore:`torch.jit.*(deprecated|not supported in Python)")
@pytest.mark.parametrize("options", [{}, {"dim": 1, "padding_value": 0}])
def test_torchscript_gives_the_same_output(options):
    series = torch.tensor(draw(600, 0)[0]).reshape(100, 6, 6)
    layer = foedus.Standardize(list("abcdef"), **options).fit(series)
    series[1, :, 2] = 0
    file = io.BytesIO()
    torch.jit.save(torch.jit.script(layer), file)
    scripted = torch.jit.load(io.BytesIO(file.getvalue()))
    torch.testing.assert_close(scripted(series), layer(series))
    with pytest.raises(torch.jit.Error, match="expects 6 columns"):
        scripted(series[:, :1, :1])


def test_only_steps_that_are_padding_in_every_channel_are_missing():
    layer = foedus.Standardize(2, padding_value=-1).fit([[4, 40], [6, 60], [5, 50], *[[-1, -1]] * 5])
    assert layer.center.tolist() == pytest.approx([5, 50], rel=0.05)
    padded, measured = layer(torch.tensor([[-1, -1], [-1, 50]]))
    assert padded.tolist() == [0, 0]
    assert measured[0] < -4


def test_names_give_the_number_of_columns():
    layer = foedus.Standardize(pd.Index(["age", "weight"]))
    assert (layer.num_features, layer.names, list(layer.state_dict())) == (2, ("age", "weight"), ["foedus_scale"])


@pytest.mark.parametrize("names", ["age", [], [1, 2], {"age", "weight"}, ["age", ""]])
def test_invalid_names_are_refused(names):
    with pytest.raises(ConfigError, match="a list of their names"):
        foedus.Standardize(names)


def test_pickle_without_the_newer_attributes_loads():
    layer = foedus.Standardize(1).fit([[1.5], [2.5], [3.5]])
    expected = layer(torch.ones(1))
    del layer.names, layer.padding_value
    assert pickle.loads(pickle.dumps(layer))(torch.ones(1)) == expected  # noqa: S301
