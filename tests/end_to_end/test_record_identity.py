"""Real sites split as plain PyTorch does, and state a true ε when patients come and go."""

import json

import foedus
import pytest
import torch
from opt_outs import OPEN_POLICY, PLAIN
from reviewed_sites import README_PLAN, make_rows, make_task, settle
from torch.utils.data import random_split

pytestmark = pytest.mark.slow

ON_IMPORT = """
import foedus, json, torch
from torch.utils.data import random_split

def task(out):
    training, held_out = random_split([(torch.ones(1), float(one)) for one in range(300)], [0.8, 0.2])
    with open(out, "w") as file:
        json.dump([held_out.indices, hasattr(random_split, "__wrapped__")], file)
    loss = lambda model, batch: model(batch[0]).square().mean()
    return foedus.TorchTask(name="t", model=lambda: torch.nn.Linear(1, 1), loss=loss, train_data=lambda: training)
"""


@pytest.mark.parametrize("person", [2, False])
def test_patients_come_and_go_between_runs_with_exact_metrics(person, tmp_path):
    sizes = {"anna": 120, "bert": 180, "cleo": 240, "dora": 360}
    everyone = {site: make_rows(seed, size + 10) for seed, (site, size) in enumerate(sizes.items())}
    present = {site: rows[:-20] for site, rows in everyone.items()}

    def load(site, part):
        return [row[: 3 if person else 2] for row in foedus.split_records(present[site], key=2)[part]]

    tasks = {
        site: make_task(person=person, train_data=lambda s=site: load(s, 0), test_data=lambda s=site: load(s, 1))
        for site in sizes
    }
    policy = OPEN_POLICY | {"max_epsilon": 8.0, "datasets": {"site": {"metrics": "non-private"}}}
    plan = README_PLAN | {"rounds": 3, "privacy": {"tune": "auto", "target_epsilon": 4}}
    with foedus.local_federation(tasks, policy=policy, folder=tmp_path / "federation") as federation:
        for _ in range(2):
            run = settle(federation.client, federation.client.submit(plan, tasks["anna"]))
            assert (run.state, run.reason) == ("finished", "")
            assert [one.training_epsilon for one in run.privacy_by_site.values()] == pytest.approx([4] * 4, abs=0.1)
            present.update({site: rows[20:] for site, rows in everyone.items()})


def test_a_new_site_does_not_patch_the_split_functions(tmp_path):
    (tmp_path / "task.py").write_text(ON_IMPORT)
    sites = {site: {"out": str(tmp_path / f"{site}.json")} for site in ("anna", "bert")}
    with foedus.local_federation(f"{tmp_path}/task.py:task", sites=sites):
        expected = random_split(range(300), [0.8, 0.2], torch.Generator().manual_seed(0))[1].indices
        for site in sites:
            assert json.loads((tmp_path / f"{site}.json").read_text()) == [expected, False]


def test_a_task_that_is_divided_among_sites_evaluates_no_trained_record():
    rows = make_rows(0, 200)
    with foedus.split_seed():
        trained = {float(row[0][0]) for row in random_split(rows, [0.8, 0.2])[0]}
    task = make_task(
        train_data=lambda: random_split(rows, [0.8, 0.2])[0],
        test_data=lambda: random_split(rows, [0.8, 0.2])[1],
        metrics=lambda _model, batches: {"trained": sum(float(x[0]) in trained for xs, _ in batches for x in xs)},
    )
    with foedus.local_federation(task, sites=2, policy=OPEN_POLICY) as federation:
        run = settle(federation.client, federation.client.submit(PLAIN | {"rounds": 1, "training": {"steps": 1}}, task))
    assert run.curve("trained") == [(1, 0)]


def test_sites_in_one_process_use_the_public_seed():
    seen = {}

    def load(site):
        training, _ = random_split(make_rows(0, 100), [0.8, 0.2])
        seen.setdefault(site, set()).add(tuple(training.indices))
        return training

    tasks = {site: make_task(train_data=lambda s=site: load(s), test_data=lambda: None) for site in ("anna", "bert")}
    plan = PLAIN | {"rounds": 2, "training": {"steps": 1}, "privacy": {"unit": "example", "target_epsilon": 8}}
    with foedus.local_federation(tasks, policy=OPEN_POLICY) as federation:
        assert settle(federation.client, federation.client.submit(plan, make_task())).state == "finished"
    public = torch.randperm(200, generator=torch.Generator().manual_seed(0))[:160]
    assert seen["anna"] == seen["bert"] == {tuple(public.tolist())}
