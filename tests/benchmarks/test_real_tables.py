"""The metrics of the benchmark on real tables match their definitions, and its models learn a known table."""

import json
import subprocess
import sys
from itertools import permutations
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from foedus import TorchTask
from foedus.models.modelfile import Model
from scipy.special import expit
from scipy.stats import weibull_min
from torch.utils.data import TensorDataset

BENCHMARKS = Path(__file__).resolve().parents[2] / "benchmarks"

with pytest.MonkeyPatch.context() as patch:
    patch.syspath_prepend(BENCHMARKS / "support")
    from real_data.federated import compute_losses, convert_outputs
    from real_data.metrics import HORIZON_DAYS, compute_metrics
    from real_data.study import Study

pytestmark = pytest.mark.slow


def test_metrics_of_two_risk_groups():
    # The odds are 1/3 and 3, but are predicted as 1/81 and 1. Sites "c" and "d" have no AUC.
    rows = pd.DataFrame({"y": [0, 0, 1, 1, 1, 0, 0, 1], "site": list("aaaabbcd")})
    risks = np.array([1 / 82, 1 / 82, 0.5, 0.5, 1 / 82, 0.5, 1 / 82, 0.5])
    expected = {"score": 0.75, "within_sites": 4 / 6, "mean_ratio": 0.5 + 1 / 82, "slope": 0.5}
    assert compute_metrics("binary", rows, risks) == pytest.approx(expected, abs=1e-4)


def test_a_site_mean_explains_nothing_within_the_site():
    rows = pd.DataFrame({"y": [1, 3, 5, 7], "site": list("aabb")})
    means = np.array([2, 2, 6, 6])
    expected = {"score": 1 - 4 / 20, "within_sites": 0, "mean_ratio": 1, "slope": 1}
    assert compute_metrics("regression", rows, means) == pytest.approx(expected)
    expected = {"score": 1 - 24 / 20, "within_sites": -5, "mean_ratio": 0.5, "slope": 2}
    assert compute_metrics("regression", rows, means / 2) == pytest.approx(expected)


@pytest.mark.filterwarnings("ignore:::lifelines")
def test_survival_metrics_allow_for_censoring():
    rng = np.random.default_rng(0)
    hazards = rng.lognormal(-0.5, 0.6, 5000)
    deaths = rng.exponential(HORIZON_DAYS / hazards)
    ends = rng.exponential(HORIZON_DAYS, len(deaths))
    rows = pd.DataFrame({"y": np.minimum(deaths, ends), "event": deaths < ends, "site": "a"})
    risks = 1 - np.exp(-(hazards**2))
    metrics = compute_metrics("survival", rows, risks)
    assert metrics["slope"] == pytest.approx(0.5, abs=0.05)
    assert metrics["mean_ratio"] == pytest.approx(risks.mean() / np.mean(deaths < HORIZON_DAYS), abs=0.05)
    pairs = [risks[i] > risks[j] for i, j in permutations(range(50), 2) if rows.event[i] and rows.y[i] < rows.y[j]]
    assert compute_metrics("survival", rows[:50], risks[:50])["score"] == pytest.approx(np.mean(pairs))


def test_the_survival_network_is_a_weibull_model():
    reference = weibull_min(0.7, scale=400)
    outputs = torch.tensor([[400, 0.7]] * 2).log()
    losses = compute_losses("survival", torch.nn.Identity(), [outputs, torch.tensor([30, 900]), torch.tensor([1, 0])])
    assert losses.tolist() == pytest.approx([-reference.logpdf(30), -reference.logsf(900)], rel=1e-5)
    assert convert_outputs("survival", outputs).numpy() == pytest.approx(reference.cdf(HORIZON_DAYS), rel=1e-5)


def test_every_model_learns_a_table_in_dollars(tmp_path):
    rng = np.random.default_rng(0)
    table = pd.DataFrame(rng.normal(50_000, 10_000, (3000, 2)), columns=["debt", "income"])
    table["default"] = rng.binomial(1, expit((table.debt - table.income) / 5000))
    table.to_csv(tmp_path / "UCI_Credit_Card.csv")
    command = [sys.executable, str(BENCHMARKS / "real_tables.py"), str(tmp_path), "--tasks", "credit"]
    made = subprocess.run(
        [*command, "--epsilons", "8", "--seeds", "1", "--json"], capture_output=True, text=True, check=False
    )
    assert made.returncode == 0, made.stderr
    scores = [row["score"] for row in json.loads(made.stdout)["rows"]]
    assert len(scores) == 9
    assert min(scores) > 0.85
    assert all("ranking" in row["verdicts"][0]["right"] for row in json.loads(made.stdout)["rows"][5:])


def test_a_site_too_small_to_adapt_keeps_the_federated_model():
    generator = torch.Generator().manual_seed(0)

    def make_site(size):
        features = torch.randn(size, 1, generator=generator)
        data = TensorDataset(features, 2 * features)
        return TorchTask(
            name="line",
            model=lambda: torch.nn.Linear(1, 1),
            loss=lambda model, batch: torch.nn.functional.mse_loss(model(batch[0]), batch[1]),
            train_data=lambda: data,
            test_data=lambda: data,
        )

    def predict(model, rows):
        return sites["site-a"].load_module(model)(torch.ones(len(rows), 1)).detach().numpy()[:, 0]

    sites = {"site-a": make_site(15), "site-b": make_site(200)}
    federated = Model.of(sites["site-a"].layout(), {"weight": [[1.0]], "bias": [0.0]})
    rows = pd.DataFrame({"site": ["a", "b"]})
    small, large = Study("regression", None, sites, rows, predict).predict_adapted(federated, rows)
    assert small == 1
    assert large == pytest.approx(2, abs=0.1)
