"""The server accepts the plan of every demo and template. Options that cannot work are refused before a demo starts."""

import itertools
import tomllib
from contextlib import nullcontext
from pathlib import Path

import pytest
from foedus.aggregators.registry import list_rules
from foedus.core.configuration import load, validate_json
from foedus.errors import ConfigError
from foedus.examples import templates
from foedus.examples.cli import demo
from foedus.examples.heart.attacker import ATTACKS
from foedus.examples.heart.coordinated import COORDINATORS
from foedus.examples.heart.scaling import expected_scaling
from foedus.examples.hundred import demo as hundred
from foedus.examples.notes import demo as notes
from foedus.examples.templates.cli import TEMPLATES, create_project
from foedus.extensions.analytics.query import Query
from foedus.extensions.analytics.server.descriptor import count_required_sites
from foedus.extensions.analytics.steps import fit_to_sites
from foedus.extensions.no_code.plan import TabularPlan
from foedus.extensions.no_code.recipe import draft_plan
from foedus.plan import Plan, drop_derived_limits
from foedus.planning.effects import list_stated_keys
from foedus.planning.resolver import resolve
from foedus.privacy.committee import limits

pytestmark = pytest.mark.middle  # the text demos import peft

RULES = sorted({"robust", *list_rules()})
TEMPLATE_FILES = [
    (template, path.name)
    for template in TEMPLATES
    for path in sorted(Path(templates.__file__).parent.glob(f"{template}/*.toml"))
    if path.name != "tables.toml"
]


def resolve_submitted(plan, num_sites, layout=None):
    """Serialise a plan as the client does, and return what the server stores. A round must be able to finish."""
    stated = list_stated_keys(drop_derived_limits(plan))
    sent = plan.model_copy(update={"secure": plan.resolve_secure_defaults()}).model_dump_json(exclude={"model"})
    spec = resolve(validate_json(Plan, sent, "the plan"), num_sites, layout, stated=stated)
    spec.require_round()
    return spec.plan


class Submitted(Exception):
    """Stops a demo when it submits its plan."""


class IdleFederation(nullcontext):
    """Stands in for ``LocalFederation``, and starts no process."""

    def __init__(self):
        super().__init__(self)
        self.is_open, self.num_sites = False, 0

    def open(self, *args, **kwargs):
        self.is_open = True
        return self

    def add_site(self, *args, **kwargs):
        self.num_sites += 1

    def submit(self, plan, initial):
        raise Submitted(plan, initial)

    def __getattr__(self, name):
        return lambda *args, **kwargs: ()


def plan_demo(name, *options):
    """Run a demo command up to its submission, and return the resolved plan."""
    federation = IdleFederation()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(f"foedus.examples.{name}.demo.LocalFederation", federation.open)
        patch.setattr("foedus.examples.heart.demo.parse_scaling", lambda _: expected_scaling())
        try:
            with pytest.raises(Submitted) as submitted:
                demo.main([name, *options], standalone_mode=False)
        except ConfigError:
            assert not federation.is_open
            raise
    plan, initial = submitted.value.args
    return resolve_submitted(plan, federation.num_sites, initial.layout)


def find_heart_refusal(rule, coordinator, attack):
    if rule.startswith("bulyan") and attack:
        return "needs 7 sites, but the demo has 5"
    if coordinator == "gossip" and rule != "mean":
        return "cannot use a robust rule"
    if coordinator == "asynchronous" and rule == "fltrust":
        return "waits for its reference site"
    if coordinator == "asynchronous" and rule == "agreement":
        return 'needs coordinator = "synchronous"'
    return None


def test_every_demo_is_covered():
    assert [name for name in demo.commands if f"test_{name}_plan" not in globals()] == []


@pytest.mark.parametrize("attack", [[], ["--attack=ipm"]], ids=["honest", "attacked"])
@pytest.mark.parametrize("coordinator", COORDINATORS)
@pytest.mark.parametrize("rule", RULES)
def test_heart_plan(rule, coordinator, attack):
    refusal = find_heart_refusal(rule, coordinator, attack)
    for privacy, plain in itertools.product([[], ["--privacy"]], [[], ["--plain"]]):
        options = [f"--aggregator={rule}", f"--coordinator={coordinator}", *attack, *privacy, *plain]
        if refusal:
            with pytest.raises(ConfigError, match=refusal):
                plan_demo("heart", *options)
            continue
        plan = plan_demo("heart", *options)
        assert plan.coordinator == coordinator
        assert rule in ("robust", plan.aggregator.name)
        assert bool(plan.example_privacy) == bool(privacy)
        can_hide = coordinator != "gossip" and plan.aggregator.name in ("mean", *limits.RULES)
        assert plan.mode.hides_updates == (can_hide and not plain)


@pytest.mark.parametrize("attack", ATTACKS)
def test_heart_plan_is_the_same_for_every_attack(attack):
    assert plan_demo("heart", f"--attack={attack}") == plan_demo("heart", "--attack=ipm")


@pytest.mark.parametrize("privacy", [[], ["--privacy"]], ids=["exact", "private"])
@pytest.mark.parametrize("coordinator", COORDINATORS)
def test_heart_plan_with_one_round(coordinator, privacy):
    assert plan_demo("heart", "--rounds=1", f"--coordinator={coordinator}", *privacy).rounds <= 2


def test_hospitals_plan(tmp_path):
    plan = plan_demo("hospitals", f"--report={tmp_path / 'report.html'}")
    assert (plan.protection, plan.aggregator.name) == ("committee", "agreement")


@pytest.mark.parametrize("options", [[], ["--rounds=1"]], ids=["default", "one round"])
def test_shakespeare_plan(options):
    assert plan_demo("shakespeare", *options).protection == "masks"


@pytest.mark.parametrize("rounds", [None, 1])
def test_notes_plan(rounds):
    assert resolve_submitted(notes.load_plan(rounds), len(notes.NAMES)).protection == "committee"


@pytest.mark.parametrize(("num_sites", "num_attackers"), [(10, 0), (10, 1), (100, 0), (100, 10)])
@pytest.mark.parametrize("rule", [None, *RULES])
def test_hundred_plan(rule, num_sites, num_attackers):
    if rule not in (None, "mean", "robust", *limits.RULES):
        with pytest.raises(ConfigError, match=f"--aggregator is '{rule}', expected one of"):
            hundred.load_plan(num_sites, num_attackers, rule, None)
        return
    for rounds in (None, 1):
        plan = hundred.load_plan(num_sites, num_attackers, rule, rounds)
        assert resolve_submitted(plan, num_sites).mode.hides_updates


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--attackers 5", "fewer than half"),
        ("--attackers 4", "needs 9 updates, but a round of 10 sites may end with 8"),
        ("--attackers 2 --aggregator bulyan", "needs 11 updates"),
    ],
)
def test_hundred_refuses_too_many_attackers_before_loading_the_model(options, message, tmp_path):
    with pytest.raises(ConfigError, match=message):
        plan_demo("hundred", "--sites=10", f"--model={tmp_path}", *options.split())


@pytest.mark.parametrize(("template", "file"), TEMPLATE_FILES)
def test_template_plan(template, file, tmp_path):
    create_project(tmp_path, template)
    path, num_sites = tmp_path / file, 4
    values = tomllib.loads(path.read_text())
    if "analyses" in values:
        query = fit_to_sites(load(Query, path), num_sites)
        assert count_required_sites(query, num_sites) <= num_sites
        return
    if "tabular" in values:
        values = draft_plan(load(TabularPlan, path), num_sites)
    assert resolve_submitted(Plan.model_validate(values), num_sites).mode.hides_updates
