"""Each row of the audit page links the function that its mutation changes, and that function is easy to read."""

import ast
import re

import pytest
from mutations import MUTATIONS, ROOT, find_function

PAGE = ROOT / "docs" / "audit.md"
ROWS = re.findall(r"(?m)^\| .+ \| \[`([\w.]+)`\]\((\S+)\) \| `([\w-]+)` \|$", PAGE.read_text())


def list_compound(tree):
    """Return the conditional expressions, assignment expressions and uses of ``and`` or ``or`` in a syntax tree."""
    return [ast.unparse(node) for node in ast.walk(tree) if isinstance(node, ast.IfExp | ast.NamedExpr | ast.BoolOp)]


def test_every_row_is_checked():
    assert len(ROWS) == len(re.findall(r"(?m)^\|(?! Guarantee |-)", PAGE.read_text())) > 0


@pytest.mark.parametrize(("function", "link", "name"), ROWS, ids=[row[2] for row in ROWS])
def test_a_row_links_the_plain_function_that_its_mutation_changes(function, link, name):
    path, _, node = find_function(ROOT, MUTATIONS[name])
    assert (PAGE.parent / link).resolve() == path
    assert MUTATIONS[name].function in (function, f"{path.stem}.{function}")
    assert list_compound(node) == [], f"docs/audit.md lists {function}, so write one condition per statement"


@pytest.mark.parametrize("code", ["a if b else c", "(a := b)", "a and b", "[a for a in b if c or d]"])
def test_compound_forms_are_found(code):
    assert len(list_compound(ast.parse(code))) == 1


def test_the_example_runs_listed_mutations():
    [names] = re.findall(r'MUTATIONS="(.+)"', PAGE.read_text())
    assert set(names.split()) <= {row[2] for row in ROWS}
