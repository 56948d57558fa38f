"""Plans as 0.7.0 stored and signed them, and plan files with retired keys."""

import json
import logging

import pytest
from foedus.core.configuration import validate
from foedus.errors import ConfigError
from foedus.plan import ExamplePrivacy, Plan
from foedus.privacy.submitters.attribution import Study, find_mismatch
from foedus.privacy.submitters.statements import RunRequest, SignedStatement, Statement
from foedus.stored_plans import read_stored_plan
from opt_outs import PLAIN

PLAN = PLAIN | {"name": "n", "task": "t", "rounds": 12, "training": {"steps": 2}}
# The tables as 0.7.0 wrote them for a plan that set none of the retired keys.
SECURE = json.loads(
    '{"clip_norm":10.0,"scale":null,"max_word_bits":null,"examples_per_weight":1,"min_sites":5,"min_honest":3,'
    '"colluders":null,"group_size":5,"regroup":"run","wrong_holders":null,"dropouts":null,"strict":false,'
    '"packing":null,"fallback":null,"noise":"none","noise_multiplier":0.0,'
    '"defaulted":["clip_norm","examples_per_weight","min_sites","min_honest"]}'
)
PRIVACY = (
    '{"unit":"example","clip_norm":1.0,"noise_multiplier":null,"target_epsilon":8.0,"delta":0.00001,"clipping":"flat",'
    '"quantile":0.5,"clip_learning_rate":0.2,"clipper":"auto"}'
)
BUFFER = {"size": 5, "exponent": 0.5, "slope": 10.0, "grace": 4}
STORED = PLAN | {"secure": SECURE, "privacy": json.loads(PRIVACY), "coordinator": "asynchronous", "buffer": BUFFER}


def read(**tables):
    changed = {name: STORED.get(name, {}) | one if isinstance(one, dict) else one for name, one in tables.items()}
    return read_stored_plan(json.dumps(STORED | changed))


def test_a_plan_that_set_no_retired_key_reads_as_it_was_written():
    written = PLAN | {"privacy": {"unit": "example", "target_epsilon": 8}, "coordinator": "asynchronous"}
    plan = read()
    assert plan.retired == ""
    assert plan.model_dump() == Plan.model_validate(written | {"buffer": {"size": 5}}).model_dump()


def test_a_time_for_retries_is_dropped_from_a_stored_plan_and_refused_in_a_file():
    assert (read(retry_seconds=0.0), read(retry_seconds=0.0).retired) == (read(), "")
    assert validate(Plan, PLAN | {"retry_seconds": 604800.0}, "plan.toml") == validate(Plan, PLAN, "plan.toml")
    with pytest.raises(ConfigError, match=r"retry_seconds = 0 is no longer supported: set cohort\.patience_seconds"):
        validate(Plan, PLAN | {"retry_seconds": 0}, "plan.toml")


def test_stored_digests_keep_the_retired_keys_of_dp_sgd():
    assert ExamplePrivacy(target_epsilon=8).fingerprint() == PRIVACY


@pytest.mark.parametrize(
    ("tables", "named"),
    [
        *(({"protection": mode}, f'protection = "{mode}"') for mode in ("groups", "sketch", "shares")),
        ({"secure": {"scale": 64.0}}, "secure.scale = 64.0"),
        ({"secure": {"max_word_bits": 64}}, "secure.max_word_bits = 64"),
        ({"secure": {"defaulted": []}}, "secure.examples_per_weight = 1"),
        ({"buffer": {"exponent": 1.0}}, "buffer.exponent = 1.0"),
        ({"privacy": {"quantile": 0.9}}, "privacy.quantile = 0.9"),
        ({"aggregator": {"name": "agreement", "parameters": {"version": 2, "rounds": 12}}}, "version = 2"),
    ],
)
def test_a_plan_that_would_now_run_differently_is_retired(tables, named):
    assert named in read(**tables).retired


def test_a_retired_mode_is_still_shown_as_secure_aggregation():
    plan = read_stored_plan(read(protection="sketch").model_dump_json())
    assert (plan.protection, plan.mode.hides_updates, bool(plan.retired)) == ("sketch", True, True)


def test_the_current_version_of_agreement_is_dropped():
    plan = read(aggregator={"name": "agreement", "parameters": {"version": 3, "rounds": 12}})
    assert (plan.aggregator.parameters, plan.retired) == ({"rounds": 12}, "")
    assert read(aggregator={"name": "plugin", "parameters": {"version": 2}}).aggregator.parameters == {"version": 2}


@pytest.mark.parametrize(
    "text", ["", "[]", "[" * 100_000, '{"secure": 1, "aggregator": []}', json.dumps(PLAN | {"x": 1})]
)
def test_other_text_is_refused(text):
    with pytest.raises(ConfigError, match=r"^the signed plan: "):
        read_stored_plan(text, "the signed plan")


def test_a_signature_covers_a_retired_key_that_had_an_effect():
    def compare(signed, presented):
        request = RunRequest(plan_json=json.dumps(signed))
        statement = Statement(federation="f", study="0" * 12, submitter="ada", signed_at=0, request=request)
        return find_mismatch(Study("f", "0" * 12, presented), [SignedStatement(statement, b"", b"", b"")])

    signed = STORED | {"buffer": BUFFER | {"exponent": 2.0}}
    assert compare(STORED, read()) == ""
    assert compare(signed, read(buffer={"exponent": 2.0})) == ""
    assert "differs from the signed one" in compare(signed, read())


@pytest.mark.parametrize("mode", ["groups", "sketch", "shares"])
def test_a_new_plan_with_a_retired_mode_is_told_what_to_write(mode):
    with pytest.raises(ConfigError, match='write protection = "auto"'):
        validate(Plan, PLAN | {"protection": mode}, "plan.toml")


def test_a_file_with_retired_keys_opens_with_one_warning(caplog, tmp_path):
    clean = {"name": "n", "task": "t", "privacy": {"target_epsilon": 8}}
    old = clean | {"privacy": {"target_epsilon": 8, "clipper": "ghost", "quantile": 0.5}, "secure": {"scale": 64}}
    with caplog.at_level(logging.WARNING):
        plans = [validate(Plan, values, str(tmp_path)).model_dump() for values in (old, old, clean)]
    assert plans[0] == plans[1] == plans[2]
    (warning,) = caplog.messages
    assert warning.endswith("clipper, quantile, scale")


def test_a_file_whose_retired_key_would_change_the_training_is_refused():
    with pytest.raises(ConfigError, match=r"exponent = 1 is no longer supported: remove it to use 0\.5"):
        validate(Plan, PLAN | {"coordinator": "asynchronous", "buffer": {"size": 5, "exponent": 1}}, "plan.toml")
