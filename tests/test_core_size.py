import click
import core_size
import pytest
from pydantic import BaseModel


def test_only_the_core_has_its_lines_counted(tmp_path):
    files = {"plan.py": 1, "server/__init__.py": 2, "server/api/client.py": 4, "server/wire_pb2.py": 8}
    files |= {"extensions/__init__.py": 16, "tests/test_plan.py": 32, ".venv/lib/torch.py": 64}
    for name, lines in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("pass\n" * lines)
    assert core_size.count_lines(tmp_path) == 7


def test_nested_keys_and_flags_are_counted():
    class Inner(BaseModel):
        low: int
        high: int

    class Outer(BaseModel):
        tables: dict[str, Inner]

    child = click.Command("child", callback=print, params=[click.Option(["--a", "-a"]), click.Argument(["file"])])
    group = click.Group("root", [child], callback=print, params=[click.Option(["--b"])])
    assert (core_size.count_keys(Outer), core_size.count_flags(group)) == (3, 2)


@pytest.mark.parametrize("name", core_size.LIMITS)
def test_growth_fails_the_check(name, monkeypatch):
    monkeypatch.setattr(core_size, "LIMITS", dict.fromkeys(core_size.LIMITS, 10**6) | {name: 100})
    assert core_size.main().startswith(f"too many {name}:")
