"""Every rule, coordinator and parallel layout trains a good model under the quickstart's policy."""

import re
from pathlib import Path

import mode_matrix
import numpy as np
import pytest
import unordered_site
from foedus.errors import ConfigError
from foedus.plan import Plan
from foedus.planning.resolver import resolve
from foedus.planning.review import review_as_strict_site
from mode_matrix import ASYNCHRONOUS, CELLS, GOSSIP, run_cell

PAGE = Path(__file__).parents[2] / "docs" / "guides" / "modes.md"
MARGINS = {"krum": 0.35, "multi-krum": 0.2, "bulyan": 0.2}  # these rules discard sites


def draw(seed, count):
    """Ten Gaussian classes, for which the best classifier takes the largest feature."""
    rng = np.random.default_rng(seed)
    labels = rng.integers(10, size=count)
    return (rng.standard_normal((count, 10)) + 4 * np.eye(10)[labels]).astype(np.float32), labels


@pytest.mark.timeout(900)
@pytest.mark.sample("fedavg", "async-robust", "gossip-robust")
@pytest.mark.parametrize("name", CELLS)
async def test_strict_sites_train_a_good_model(tmp_path, name):
    cell, (features, labels) = CELLS[name], draw(1, 4000)
    evaluation = {"every": 6, "first": True}
    outcome = await run_cell(tmp_path, cell, draw(0, 20_000), (features, labels), rounds=6, evaluation=evaluation)
    assert outcome.accuracy > np.mean(features.argmax(1) == labels) - MARGINS.get(name, 0.07)
    assert outcome.run.verdict.usable
    assert all(0 < epsilon <= 8 for epsilon in outcome.epsilons)
    assert bool(outcome.exposures) == (name == "site-lost" or bool({ASYNCHRONOUS, GOSSIP} & {*cell.lines}))
    if name not in MARGINS:
        assert len(outcome.run.verdict.sites) == cell.sites
    if cell.site_line:
        assert [one.num_counted for one in outcome.run.sites if one.site == "s0"] == [6]


@pytest.mark.timeout(900)
@pytest.mark.sample("quickstart")
@pytest.mark.parametrize("name", ["quickstart", "fedavg", "async-robust", "gossip-robust", "data-parallel"])
async def test_strict_sites_agree_on_a_head_that_is_not_declared_last(tmp_path, monkeypatch, name):
    monkeypatch.setattr(mode_matrix, "mode_site", unordered_site)
    evaluation = {"every": 4, "first": True}
    outcome = await run_cell(tmp_path, CELLS[name], draw(0, 20_000), draw(1, 4000), rounds=4, evaluation=evaluation)
    assert outcome.accuracy > 0.9
    assert len(outcome.run.verdict.sites) == 4
    assert "structure" not in outcome.run.plan["algorithm"]


def is_accepted(cell, num_sites):
    try:
        outline = resolve(Plan.model_validate(cell.plan), num_sites).require_round()
    except ConfigError:
        return False
    return not review_as_strict_site(outline.plan, num_sites)


def test_the_manual_gives_the_lines_and_the_fewest_sites():
    rows = [line.split(" | ") for line in PAGE.read_text().splitlines() if line.startswith("| ")][1:]
    for cell, (_, lines, fewest, sites, *_) in zip(CELLS.values(), rows, strict=True):
        assert re.findall("`(.*?)`", lines) == list(filter(None, (*cell.lines, cell.site_line)))
        assert int(sites) == cell.sites
        assert int(fewest) == cell.loses_site + next(size for size in range(1, 9) if is_accepted(cell, size))
