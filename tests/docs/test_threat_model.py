"""The functions, mutations and paths that the threat model gives an auditor exist and belong together."""

import re

import pytest
from mutations import MUTATIONS, ROOT

SECTION = (ROOT / "docs" / "design" / "threat-model.md").read_text().partition("\n## Where to audit\n")[2]
ROWS = re.findall(r"(?m)^\| (.+) \| (`.+`) \| (`.+`) \|$", SECTION)


def list_code(text):
    return re.findall(r"`([^`]+)`", text)


def test_every_row_is_checked():
    lines = [line for line in SECTION.splitlines() if line.startswith("| ") and not line.startswith("| Guarantee")]
    assert len(ROWS) == len(lines) > 0


@pytest.mark.parametrize(("guarantee", "functions", "mutations"), ROWS, ids=[list_code(row[2])[0] for row in ROWS])
def test_the_mutations_of_a_guarantee_break_exactly_its_functions(guarantee, functions, mutations):
    """``tests/test_mutations.py`` checks that each mutation's function and test exist."""
    assert {MUTATIONS[name].function for name in list_code(mutations)} == set(list_code(functions)), guarantee


def test_the_paths_exist():
    paths = [code for code in list_code(SECTION) if "/" in code]
    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []
