"""``simulate_gain`` and the sites that it draws."""

from dataclasses import replace
from types import SimpleNamespace

import foedus
import laboratory_task
import numpy as np
import pytest
import torch
from foedus.client_sdk.adaptation.engine import evaluate
from foedus.client_sdk.losses import ClassificationLoss
from foedus.errors import ConfigError
from foedus.simulations import gain as gain_module
from foedus.simulations.gain_sites import divide_task, draw_sites, pool_tasks
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import log_loss
from torch.utils.data import DataLoader, TensorDataset, default_collate


def draw(size, seed):
    generator = torch.Generator().manual_seed(seed)
    labels = torch.randint(3, (size,), generator=generator)
    return TensorDataset(torch.randn(size, 6, generator=generator) + 1.5 * torch.eye(6)[labels], labels)


TASK = foedus.TorchTask(
    name="toy",
    model=lambda: torch.nn.Linear(6, 3),
    loss=ClassificationLoss(),
    metrics=foedus.PooledMetrics("multiclass", 3),
    train_data=lambda: draw(1500, 0),
    test_data=lambda: draw(1500, 1),
)


def count_shares(data):
    return np.bincount(data.tensors[1], minlength=3) / len(data)


def test_sites_have_their_sizes_and_hold_out_their_own_case_mix():
    indices = draw_sites(TASK, [300, 200, 100], 0.3, 0)
    assert [len(one) for one in indices] == [300, 200, 100]
    assert len(np.unique(np.concatenate(indices))) == 600
    for site in divide_task(TASK, indices, by_class=True).values():
        assert count_shares(site.train_data()).max() > 0.5
        assert count_shares(site.test_data()) == pytest.approx(count_shares(site.train_data()), abs=0.06)


def test_a_person_stays_at_one_site():
    data = TensorDataset(*draw(300, 0).tensors, torch.arange(300) % 100)
    first, second = draw_sites(replace(TASK, train_data=lambda: data, person=2), [60, 40], 0.5, 0)
    assert (len(first), len(second)) == (180, 120)
    assert not set(first % 100) & set(second % 100)


def test_pooling_keeps_all_records_and_the_collate_function():
    def make_site(size):
        rows = [{"pair": pair} for pair in draw(size, size)]
        loader = DataLoader(rows, 16, collate_fn=lambda batch: default_collate(batch)["pair"])
        return replace(TASK, train_data=lambda: loader, test_data=lambda: loader)

    sites = [make_site(30), make_site(90)]
    model = TASK.initial(0)
    losses = [site.evaluate(model).metrics["loss"] for site in sites]
    assert evaluate(pool_tasks(sites), model).metrics["loss"].value == pytest.approx(np.average(losses, weights=[1, 3]))


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"sizes": []}, "either one task"),
        ({"task": {"north": TASK}}, "either one task"),
        ({"sizes": [1000, 1000]}, "at most the task's 1500"),
        ({"sizes": [100, 5]}, "has 5 people"),
        ({"task": replace(TASK, test_data=lambda: None)}, "held-out"),
        ({"metric": "dice"}, "no held-out dice"),
        ({"plan": {"privacy": None}}, "needs a plan with DP-SGD"),
        ({"plot": "missing/gain.html"}, "not a writable folder"),
    ],
)
def test_bad_arguments_are_refused_before_training(changes, message, monkeypatch):
    monkeypatch.delattr(gain_module, "simulate")
    with pytest.raises(ConfigError, match=message):
        foedus.simulate_gain(**{"task": TASK, "sizes": [100] * 4} | changes)


@pytest.mark.slow
def test_baselines_match_scikit_learn_and_each_epsilon_is_simulated(tmp_path, capsys, monkeypatch):
    histories = []

    def simulate(*arguments, **keys):
        histories.append(foedus.simulate(*arguments, **keys))
        return histories[-1]

    monkeypatch.setattr(gain_module, "simulate", simulate)
    plan = {"rounds": 6, "privacy": {"target_epsilon": 3}}
    gain = foedus.simulate_gain(TASK, plan, sizes=[300, 300], alpha=1, epsilons=[8, 1], plot=tmp_path / "gain.html")
    for epsilon, history in zip([1, 8], histories, strict=True):
        assert history.privacy_loss.epsilon == pytest.approx(epsilon, rel=0.02)
        for _, overall in gain.scores[epsilon]["federated"].values():
            assert overall == pytest.approx(TASK.evaluate(history.model).metrics["accuracy"])
    indices = draw_sites(TASK, [300, 300], 1, 0)
    pooled = LogisticRegression().fit(*TASK.train_data()[np.concatenate(indices)])
    for name, site in divide_task(TASK, indices, by_class=True).items():
        for kind, fitted in {"alone": LogisticRegression().fit(*site.train_data().tensors), "pooled": pooled}.items():
            expected = [fitted.score(*one.test_data().tensors) for one in (site, TASK)]
            assert gain.scores[8][kind][name] == pytest.approx(expected, abs=0.04)
    printed = capsys.readouterr().out
    assert "adapted, ε = 8" in printed
    assert (tmp_path / "gain.html").read_text().count(">adapted</text>") == 2


@pytest.mark.slow
def test_a_network_that_noise_drowns_is_compared_with_a_linear_study(monkeypatch):
    def simulate(sites, *arguments, model, **keys):
        if model.layout.num_trainable > 21:
            return SimpleNamespace(model=model)
        return foedus.simulate(sites, *arguments, model=model, **keys)

    monkeypatch.setattr(gain_module, "simulate", simulate)
    task = replace(
        TASK, model=lambda: torch.nn.Sequential(torch.nn.Linear(6, 16), torch.nn.ReLU(), torch.nn.Linear(16, 3))
    )
    plan = {"rounds": "auto", "privacy": {"target_epsilon": 8}}
    gain = foedus.simulate_gain(task, plan, sizes=[600, 20, 20], epsilons=[8], metric="loss")
    reference = LogisticRegression().fit(*TASK.train_data().tensors)
    inputs, labels = TASK.test_data().tensors
    best = log_loss(labels, reference.predict_proba(inputs))
    assert all(best - 0.02 < loss < best + 0.1 for loss in gain.linear[8].values())
    assert "a linear model was the better study" in str(gain)


@pytest.mark.slow
def test_columns_that_differ_can_be_accepted():
    sites = laboratory_task.make_sites()
    plan = {"name": "risk", "task": "risk", "rounds": 2}
    with pytest.raises(ConfigError, match="At west, the values of creatinine differ"):
        foedus.simulate_gain(sites, plan, epsilons=[8])
    gain = foedus.simulate_gain(sites, plan, epsilons=[8], accept_columns=True)
    assert gain.scores[8]["adapted"].keys() == gain.linear[8].keys() == sites.keys()
