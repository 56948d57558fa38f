"""The page about merge ledgers lists every fault that an audit can find, and no other."""

from __future__ import annotations

import re
from pathlib import Path
from typing import get_args

from foedus.privacy.merges.ledger import Fault

PAGE = Path(__file__).parents[2] / "docs" / "design" / "merge-ledger.md"


def test_every_fault_is_on_the_page():
    assert set(re.findall(r"^\| `([a-z-]+)` \|", PAGE.read_text(), re.MULTILINE)) == set(get_args(Fault))
