"""Invalid arguments of the site commands are reported as the user's errors."""

import asyncio

import pytest
from click.testing import CliRunner
from foedus.cli import root
from foedus.errors import ConfigError

TASK = """
class Heart:
    def __init__(self, name="heart", rows=1): self.name = name
    def layout(self): ...
    def initial(self, seed): ...
    def train(self, received, job): ...
    def evaluate(self, model): ...
    def private_terms(self, job): ...
    def train_privately(self, received, job): ...
"""


def run_site(*arguments):
    return CliRunner().invoke(root, ["site", *arguments], catch_exceptions=False)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["heart.py"], r"--task: .*expected FILE.py:NAME or MODULE:NAME \(got 'heart.py'\)"),
        (["heart.py:my-task"], "expected FILE.py:NAME"),
        (["heart.py:Heart", "--with", "name=My Task"], r"name: expected .*\(got 'My Task'\)"),
        (["heart.py:Heart", "--with", "rows=[null]"], "parameter 'rows' of task 'heart' cannot be stored"),
        (["heart.py:Heart", "--with", "rows=\udcff"], "parameter 'rows' of task 'heart' cannot be stored"),
    ],
)
async def test_invalid_task_leaves_the_invitation_unused(federation, tmp_path, monkeypatch, arguments, message):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "heart.py").write_text(TASK)
    fed = federation()
    async with fed.running() as address:
        join = ("join", fed.invitation(address).encode(), "--home", "home", "--task")
        with pytest.raises(ConfigError, match=message):
            await asyncio.to_thread(run_site, *join, *arguments)
        assert fed.asked == []
        assert not (tmp_path / "home").exists()
        assert (await asyncio.to_thread(run_site, *join, "heart.py:Heart")).exit_code == 0


async def test_join_keeps_a_copy_for_later_reviews(federation, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "heart.py").write_text(f"{TASK}import valves_of_tests\n")
    (tmp_path / "valves_of_tests.py").write_text("COUNT = 4\n")
    fed = federation()
    async with fed.running() as address:
        await asyncio.to_thread(run_site, "join", fed.invitation(address).encode(), "--task", "heart.py:Heart")
    (tmp_path / "valves_of_tests.py").write_text("COUNT = 5\n")
    assert "-COUNT = 4\n+COUNT = 5\n" in run_site("approve", "--yes").output


def test_up_in_another_folder_suggests_the_home_option(tmp_path):
    with pytest.raises(ConfigError, match="is not enrolled") as caught:
        run_site("up", "--home", str(tmp_path))
    assert "or pass --home" in caught.value.hint
