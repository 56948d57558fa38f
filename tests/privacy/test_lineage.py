"""Statements across runs and sites add guarantees of one unit only."""

import math
from dataclasses import replace

import pytest
from foedus.privacy.guarantee import Guarantee
from foedus.privacy.lineage import UNPROTECTED, Lineage, read_lineage
from foedus.server.api.privacy import describe_privacy
from plain_runs import plain_plan

PERSON = Guarantee(training_epsilon=2, held_out_epsilon=1, delta=1e-5, disjoint=True, unit="person")
EXAMPLE = replace(PERSON, unit="example")
OVERLAPPING = replace(PERSON, training_epsilon=3, held_out_epsilon=3, disjoint=False)
NOT_EVALUATED = replace(PERSON, held_out_epsilon=None, disjoint=False)


def describe(guarantees, earlier=None, privacy=None):
    privacy = privacy or {"unit": "example", "target_epsilon": 2}
    plan = plain_plan(name="p", task="t", rounds=1, training={"steps": 1}, privacy=privacy, evaluation={"every": 0})
    return describe_privacy(plan.model_dump(mode="json"), [], guarantees, 0, earlier.to_json() if earlier else "")


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        (PERSON, PERSON, (4, 2, 2e-5, "person")),
        (NOT_EVALUATED, PERSON, (4, 1, 2e-5, "person")),
        (NOT_EVALUATED, NOT_EVALUATED, (4, None, 2e-5, "person")),
        (OVERLAPPING, PERSON, (5, 5, 2e-5, "person")),
        (EXAMPLE, replace(EXAMPLE, held_out_epsilon=math.inf), (4, math.inf, 2e-5, "example")),
        (UNPROTECTED, None, (math.inf, math.inf, 0, "example")),
        (EXAMPLE, PERSON, None),
        (None, PERSON, None),
    ],
)
def test_guarantees_of_a_site_add_up(first, second, expected):
    stored = Lineage().extend("a", {"both": first, "old": first}, None).to_json()
    sites = read_lineage(stored).extend("b", {"both": second, "new": second}, (1, 1e-6)).sites
    one = sites["both"]
    assert (one and (one.training_epsilon, one.held_out_epsilon, one.delta, one.unit)) == expected
    assert (sites["old"], sites["new"]) == (first, second)


def test_sites_with_different_units_are_stated_separately():
    text = describe({"east": EXAMPLE, "north": PERSON, "south": replace(PERSON, training_epsilon=5)})
    assert "at east, training records: ε = 2 at δ = 1e-05 per example" in text
    assert "at north, south, training records: ε = 5 at δ = 1e-05 per person" in text


@pytest.mark.parametrize(
    ("earlier", "now", "words"),
    [
        (PERSON, {"north": PERSON}, "comes: training records: ε = 4 at δ = 2e-05 per person"),
        (PERSON, {}, "comes: unknown for north"),
        (EXAMPLE, {"north": PERSON}, "comes: unknown for north"),
        (UNPROTECTED, {}, "comes: no combined guarantee, because exact results left north"),
    ],
)
def test_statement_covers_the_earlier_run(earlier, now, words):
    assert words in describe(now, Lineage().extend("a", {"north": earlier}, None))


@pytest.mark.parametrize(
    ("second", "words"), [((2, 1e-6), "ε = 3 at δ = 2e-06 for each site"), (None, "no site-level")]
)
def test_site_level_guarantees_add_up(second, words):
    earlier = Lineage().extend("a", {}, (1, 1e-6)).extend("b", {}, second)
    text = describe({}, earlier, {"unit": "site", "clip_norm": 1, "noise_multiplier": 1})
    assert f"together with runs a, b, from which the initial model comes: {words}" in text
