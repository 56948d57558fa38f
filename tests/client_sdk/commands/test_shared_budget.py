"""Later tasks and tables share the privacy budget that a site has joined with."""

import io

import pytest
from click.testing import CliRunner
from foedus.client_sdk.commands.site import site as command
from foedus.client_sdk.config.data_rules import DataNotes
from foedus.client_sdk.policy import Policy, format_policy_toml
from foedus.client_sdk.policy.consent import set_budget
from foedus.core.configuration import load
from foedus.errors import ConfigError
from studied_site import NOISY, POLICY, StudiedSite

LUNG = '[tasks.lung]\ncode_sha256 = "any"\n'
TWO_BUDGETS = f"{POLICY}{LUNG}[datasets.lung]\nmax_epsilon = 3\n"
DISJOINT = f'{POLICY}split = "disjoint"\n'
TABLE = '[data.tables.t]\npath = "t.csv"\ncolumns = ["age"]\n'


class Terminal(io.BytesIO):
    def isatty(self):
        return True


@pytest.fixture
def site(tmp_path, monkeypatch):
    site = StudiedSite(tmp_path)
    (tmp_path / "new.py").write_text("task = None\n")
    (tmp_path / "t.csv").write_text("age,sex\n50,F\n60,M\n")
    site.home.config.write_text(f'{site.home.config.read_text()}tasks.new.entry = "new.py:task"\n')
    monkeypatch.setattr("foedus.client_sdk.commands.approve.read_data_notes", lambda *_: DataNotes())
    return site


def run(site, *words, answers=None):
    return CliRunner().invoke(command, [*words, "--home", str(site.home.path)], answers, catch_exceptions=False).output


def add_table(site, *words):
    return run(site, "data", "add", str(site.home.path / "t.csv"), "--columns", "age", *words)


def append(site, text):
    site.home.policy.write_text(site.home.policy.read_text() + text)


def find_budget(site, task):
    policy = load(Policy, site.home.policy)
    return policy.dataset_of(task), policy.limits_of(policy.dataset_of(task)).max_epsilon


@pytest.mark.parametrize(("tasks", "dataset"), [({"heart": "any"}, "heart"), ({}, "site")])
def test_the_budget_covers_what_is_added_to_the_file(site, tasks, dataset):
    site.home.policy.write_text(format_policy_toml(tasks))
    set_budget(site.home, 5)
    append(site, LUNG + TABLE)
    assert find_budget(site, "lung") == (dataset, 5)


def test_stored_tasks_and_tables_keep_their_datasets(site):
    append(site, LUNG + TABLE)
    run(site, "approve", "new", "--yes")
    assert find_budget(site, "lung") == ("lung", None)
    set_budget(site.home, 5)
    assert [find_budget(site, task)[0] for task in ("new", "lung", "tabular")] == ["heart", "lung", "tables"]


@pytest.mark.parametrize(("words", "answers"), [(["--yes"], None), ([], "y\n")])
def test_without_a_question_a_new_task_shares_the_only_budget(site, words, answers):
    assert "shares the privacy budget of dataset heart" in run(site, "approve", "new", *words, answers=answers)
    assert find_budget(site, "new") == ("heart", 8)
    with pytest.raises(ConfigError, match="would renew"):
        run(site, "approve", "new", "--dataset", "other")


@pytest.mark.parametrize(
    ("policy", "answer", "expected"),
    [(POLICY, "", ("heart", 8)), (TWO_BUDGETS, "\nlung", ("lung", 3)), (TWO_BUDGETS, "other", ("other", 3))],
)
def test_a_terminal_asks_for_the_dataset(site, policy, answer, expected):
    site.home.policy.write_text(policy)
    assert "Dataset of task new" in run(site, "approve", "new", answers=Terminal(f"y\n{answer}\n".encode()))
    assert find_budget(site, "new") == expected


@pytest.mark.parametrize(("policy", "reason"), [(TWO_BUDGETS, "several"), (DISJOINT, "disjoint"), (POLICY, "charges")])
def test_without_a_safe_answer_nothing_is_approved(site, policy, reason):
    site.home.policy.write_text(policy)
    site.charge("earlier", 1, NOISY, "new")
    with pytest.raises(ConfigError, match=reason):
        run(site, "approve", "new", "--yes")
    with pytest.raises(ConfigError):
        run(site, "approve", "new", "--yes", "--dataset", "Not a name")
    assert site.home.policy.read_text() == policy
    run(site, "approve", "new", "--yes", "--dataset", "new")
    limits = load(Policy, site.home.policy).limits_of("new")
    assert (limits.limited, limits.split) == (True, "check")


@pytest.mark.parametrize(("default", "reason"), [("haert", "no such entry"), ("heart", "must name its dataset")])
def test_an_unsafe_default_is_refused(site, default, reason):
    site.home.policy.write_text(f'default_dataset = "{default}"\n{DISJOINT}{LUNG}')
    with pytest.raises(ConfigError, match=reason):
        load(Policy, site.home.policy)


@pytest.mark.parametrize(
    "policy",
    [
        'tasks = { heart = { code_sha256 = "any" } }\ndatasets = { heart = { max_epsilon = 8 } }\n',
        'tasks.heart.code_sha256 = "any"\ndatasets.heart.max_epsilon = 8\n',
    ],
)
def test_other_layouts_of_the_policy_are_edited_too(site, policy):
    site.home.policy.write_text(policy)
    run(site, "approve", "new", "--yes")
    assert find_budget(site, "new") == ("heart", 8)


def test_a_script_can_give_a_task_its_own_budget_after_the_approval(site):
    set_budget(site.home, 5)
    run(site, "approve", "new", "--yes")
    assert find_budget(site, "new") == ("heart", 5)
    append(site, "[datasets.new]\nmax_epsilon = 2\n")
    assert find_budget(site, "new") == ("new", 2)


def test_a_table_has_its_own_budget(site):
    set_budget(site.home, 5)
    add_table(site, "--max-epsilon", "12")
    assert (find_budget(site, "tabular"), find_budget(site, "heart")) == (("tables", 12), ("heart", 5))
    assert "tabular" in load(Policy, site.home.policy).tasks
