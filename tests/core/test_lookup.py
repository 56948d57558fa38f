"""Precedence between names, IDs and ID prefixes."""

import pytest
from foedus.core.lookup import resolve_name
from foedus.errors import NotFound

NAMES = {"a1f0": "study", "b2f0": "a1", "c3f0": "twice", "d4f0": "twice", "e5f0": "a1f0", "f6f0": "f6"}


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize(
    ("key", "expected"), [("study", "a1f0"), ("a1f0", "a1f0"), ("b2", "b2"), ("f6", "f6f0"), ("stud", "stud"), ("", "")]
)
def test_only_a_whole_name_is_replaced(key, expected, strict):
    assert resolve_name(key, NAMES, strict=strict) == expected


def test_an_ambiguous_name_lists_the_ids():
    with pytest.raises(NotFound, match="c3f0, d4f0"):
        resolve_name("twice", NAMES)


def test_a_prefix_wins_over_a_name_unless_strict(caplog):
    assert resolve_name("a1", NAMES) == "a1"
    assert "also the name of b2f0" in caplog.text
    with pytest.raises(NotFound, match="a1f0, b2f0"):
        resolve_name("a1", NAMES, strict=True)
