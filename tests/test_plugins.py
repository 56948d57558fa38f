"""The suite's own plugins: every test belongs to one tier, random draws repeat, and leaks are found."""

import re
import subprocess
from pathlib import Path

import psutil
import pytest
from leaks import no_process_left
from tiers import read_table

SWEEP = """
import pytest
pytestmark = pytest.mark.slow
def test_long(): pass
@pytest.mark.sample
def test_short(): pass
@pytest.mark.sample("{case}")
@pytest.mark.parametrize("n", [1, 2])
def test_sweep(n): pass
"""
UNMARKED = """
import pytest
def test_plain(): pass
@pytest.mark.quick("1")
@pytest.mark.parametrize("n", [1, 2])
def test_costly(n): pass
"""
COSTLY = """
import subprocess, sys, pytest
def spin(): subprocess.run([sys.executable, "-c", "import time\\nwhile time.process_time() < 1.1: pass"])
@pytest.fixture(scope="module")
def shared(): spin()
def test_first(shared): pass
def test_second(shared): pass
def test_cheap(): pass
def test_not_run(): pass
@pytest.mark.slow
def test_long(): spin()
"""
DRAWS = """
import os, random, secrets, numpy, pytest
@pytest.fixture(scope="module")
def shared(): return os.urandom(8).hex()
@pytest.mark.parametrize("name", ["first", "second"])
def test_draw(name, shared):
    print("\\ndrawn", shared, secrets.token_hex(8), random.random(), numpy.random.default_rng().random())
"""


@pytest.fixture(autouse=True)
def _only_our_plugins(monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).with_name("support")))


def selected(pytester, *options):
    _, calls = pytester.inline_genitems("-p", "tiers", *options)
    return [item.name for item in calls.getcall("pytest_collection_finish").session.items]


def test_every_test_is_in_one_tier(pytester):
    pytester.makepyfile(test_a=UNMARKED, test_b=SWEEP.format(case=2))
    pytester.maketxtfile(**{"tests/costs/middle": "test_a.py::test_costly\ntest_b.py::test_sweep"})
    assert selected(pytester, "--tier=quick") == ["test_plain", "test_costly[1]", "test_short"]
    assert selected(pytester, "--tier=middle") == ["test_costly[2]", "test_sweep[2]"]
    assert selected(pytester, "--tier=slow") == ["test_long", "test_sweep[1]"]
    assert len(selected(pytester, "--tier=quick", "--tier=middle")) == 5
    assert len(selected(pytester)) == 7


def test_costs_include_child_processes_and_shared_fixtures(pytester):
    pytester.makepyfile(test_a=COSTLY)
    middle = pytester.maketxtfile(**{"tests/costs/middle": "test_a.py::test_deleted\ntest_a.py::test_not_run"})
    plugins = ("-p", "tiers", "-p", "results")
    pytester.runpytest_subprocess(*plugins, "-k", "not not_run").assert_outcomes(passed=4)
    pytester.runpytest_subprocess(*plugins, "-p", "costs", "--collect-only")
    assert read_table(middle) == [f"test_a.py::test_{name}" for name in ("first", "not_run", "second")]
    assert read_table(middle.with_name("slow.tsv")) == ["test_a.py\t2"]


def test_unknown_quick_case_is_an_error(pytester):
    pytester.makepyfile(SWEEP.format(case=3))
    result = pytester.runpytest("-p", "tiers")
    assert result.ret != 0
    assert "test_sweep has no case ['3']" in result.stdout.str()


def test_draws_depend_on_seed_and_test_name_only(pytester):
    pytester.makepyfile(DRAWS)

    def draws(*options):
        return re.findall(r"drawn (.*)", pytester.runpytest_subprocess("-p", "seeding", "-s", *options).stdout.str())

    first, second = draws()
    assert first != second
    assert draws("-k", "second") == [second]
    assert set(draws("--seed=1")[1].split()).isdisjoint(second.split())


def test_a_leaked_process_fails_the_test():
    with pytest.raises(AssertionError, match="processes are left"), no_process_left():
        process = subprocess.Popen(["cat"], stdin=subprocess.PIPE)
    process.communicate()


def test_a_process_that_postgresql_starts_is_not_a_leak(postgres, database_url):
    import psycopg

    with no_process_left():
        connection = psycopg.connect(database_url)
    with connection:
        assert psutil.Process(connection.info.backend_pid).ppid() == postgres.process.pid
