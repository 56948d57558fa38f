"""Private no-code models against the true risks and costs of synthetic patients."""

import foedus
import numpy as np
import pandas as pd
import pytest
from foedus.extensions.no_code.histograms import Bin, compute_skewness
from scipy.special import expit
from scipy.stats import skew


def test_the_skewness_of_a_histogram_is_that_of_its_values():
    values = np.random.default_rng(0).gamma(1.5, size=5000)
    counts, edges = np.histogram(values, 80)
    assert compute_skewness(list(map(Bin, edges, edges[1:], counts))) == pytest.approx(skew(values), rel=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("model", ["linear", "mlp"])
def test_the_mean_prediction_is_true(tmp_path, model):
    rng = np.random.default_rng(0)
    table = pd.DataFrame(rng.normal(size=(12_000, 20))).add_prefix("x")
    tabular = {"target": "y", "features": list(table), "model": model}
    if model == "linear":
        table["y"], output = rng.lognormal(9 + 0.6 * table.x0, 0.9), "predicted_y"
    else:
        table["y"], output = rng.binomial(1, expit(table.x0 - 3)), "probability_1"
        tabular["classes"] = ["0", "1"]
    files = [tmp_path / f"site-{number}.csv" for number in range(3)]
    for file, rows in zip(files, (table[:7000], table[7000:10_500], table[10_500:]), strict=True):
        rows.to_csv(file, index=False)
    history = foedus.simulate_tabular({"name": "a", "tabular": tabular}, files)
    assert foedus.predict(history.model, files[0]).columns[output].mean() == pytest.approx(table.y.mean(), rel=0.1)
