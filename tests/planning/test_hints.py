"""Following the text of a refusal's fix ends in an accepted plan or a step for a site, and never goes in a circle."""

import copy
import json
import random
import re
import tomllib
from functools import cache
from typing import get_args

import pytest
from foedus.aggregators.registry import list_rules
from foedus.algorithms.registry import list_algorithms
from foedus.core.configuration import validate
from foedus.errors import ConfigError
from foedus.plan import PROTECTIONS, Gossip, Plan
from foedus.planning.check.nearest import apply_changes
from foedus.planning.resolver import resolve
from foedus.planning.review import review_as_strict_site

BY_HAND = {"rounds": 6, "training": {"epochs": 1}}
DP_SGD = {"privacy.unit": "example", "privacy.target_epsilon": 8}
PRIVACY = [{"privacy.target_epsilon": 8}, BY_HAND | {"privacy": "none"}, BY_HAND | DP_SGD]
COORDINATORS = [{}, {"coordinator": "asynchronous"}, {"coordinator": "gossip"}]
BUFFERS = [{"coordinator": "asynchronous", "buffer.size": size} for size in (1, 3, 5)]
GOSSIP = [
    {"coordinator": "gossip", "gossip.topology": topology, "gossip.mixing": mixing}
    for topology in get_args(Gossip.model_fields["topology"].annotation)
    for mixing in get_args(Gossip.model_fields["mixing"].annotation)
]
ALGORITHMS = [name for name in list_algorithms() if not name.startswith("auto-")]  # foedus adds those

KEY = r"(?:\[\w+\]|\w+\.\w+|coordinator|protection|aggregator|privacy)"
VALUE = r'(?:"[^"]*"|\{[^}]*\}|\d+)'
SITE_STEP = "in its policy.toml"
# Instructions that leave a value to the reader, or that refer to a key by a pronoun.
PROSE = {
    r"\[algorithm\]: remove it|choose another algorithm": {"algorithm": None},
    r"without \[buffer\] or \[gossip\]": {"buffer": None, "gossip": None},
    r'"none", \[training\] and privacy.clip_norm': BY_HAND | {"privacy.clip_norm": 1},
    "set aggregator.reference to": {"aggregator.reference": "site-0"},
    r"state rounds and \[training\]": BY_HAND,
    "set clip$": {"aggregator.clip": 1},
    "set gossip.clip$": {"gossip.clip": 1},
    r"with DP-SGD (\(|within)": DP_SGD,
}


def parse_fix(text):
    """Return the changes that one alternative of a hint asks for. The key "sites" is the size of the federation."""
    changes = {}
    for keys in re.findall(rf"remove ({KEY}(?:(?:,| and) {KEY})*)", text):
        changes |= {key.strip("[]"): None for key in re.findall(KEY, keys)}
    for key, value in re.findall(rf"(?:set|raise|use|and) ({KEY}) (?:= |to )?({VALUE})", text):
        changes[key] = tomllib.loads(f"value = {value}")["value"]
    for key, size in re.findall(rf"({KEY}) is \d+: raise it to (\d+)", text):
        changes[key] = int(size)
    for name in re.findall(r"aggregator '.*: use one of ([\w-]+)", text):
        changes["aggregator"] = {"name": name}
    for size in re.findall(r"(?:use|run the plan with) (\d+) sites", text):
        changes["sites"] = int(size)
    for pattern, meaning in PROSE.items():
        if re.search(pattern, text):
            changes |= meaning
    return changes


@cache
def list_refusals(state):
    """Return the texts, with their fixes, with which submission or else a strict site refuses a plan."""
    values = json.loads(state)
    num_sites = values.pop("sites")
    try:
        spec = resolve(validate(Plan, values, "the plan"), num_sites)
        spec.require_round()
    except ConfigError as error:
        if len(error.rules) > 1:
            return [text.rstrip(".") for text in re.split(r" \(\d+\) ", str(error))[1:]]
        return [f"{error}: {error.hint}" if error.hint else str(error)]
    return [str(objection) for objection in review_as_strict_site(spec.plan, num_sites)]


def follow_hints(changes, rng):
    """Fix one refusal after the other, choosing at random among the refusals and among the alternatives of a hint."""
    values, fixed = apply_changes({"name": "study", "task": "study"}, copy.deepcopy(changes)), []
    for _ in range(20):
        refusals = list_refusals(json.dumps(values, sort_keys=True))
        options = []
        for refusal in refusals:
            assert refusal not in fixed, f"loop: {refusal}\n{changes}\n" + "\n".join(fixed)
            fixes = [parse_fix(text) for text in re.split(", or |: for a ", refusal)]
            assert any(fixes) or SITE_STEP in refusal, f"dead end: {refusal}\n{values}"
            options += [(refusal, fix) for fix in fixes if fix]
        if not options:
            return
        refusal, fix = rng.choice(options)
        fixed.append(refusal)
        values = apply_changes(values, copy.deepcopy(fix))
    raise AssertionError(f"no end: {changes}\n" + "\n".join(fixed))


def draw_plan(rng):
    """Draw from the cross product of the settings, with half of the weight on the usual values."""

    def draw(usual, others):
        return rng.choice(rng.choice([usual, others]))

    return {
        **draw(COORDINATORS, rng.choice([BUFFERS, GOSSIP, GOSSIP])),
        **rng.choice(PRIVACY),
        "aggregator.name": draw(["mean", "robust"], list_rules()),
        "protection": draw(["auto", "none"], [*PROTECTIONS, "homomorphic"]),
        "algorithm.name": draw([None], ALGORITHMS),
        "sites": rng.randint(3, 7),
    }


@pytest.mark.parametrize("num_plans", [500, pytest.param(3000, marks=pytest.mark.slow)])
def test_every_hint_leads_somewhere(num_plans):
    for seed in range(num_plans):
        rng = random.Random(seed)
        follow_hints(draw_plan(rng), rng)
