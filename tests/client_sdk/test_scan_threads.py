"""Sites in one process scan their task files in several threads."""

import ast
import gc
from pathlib import Path

from foedus.client_sdk.task_source.scan import scan_imports


def test_scanning_survives_a_parse_during_garbage_collection():
    """A collection can let another thread parse, which makes Python 3.11's ``ast.parse`` raise SystemError."""

    def parse_elsewhere(_phase, _info):
        ast.parse("x")

    gc.callbacks.append(parse_elsewhere)
    try:
        imports = scan_imports(b"import json\n" + b"x = [[1], [2]]\n" * 2000, Path("task.py"), "task")
    finally:
        gc.callbacks.remove(parse_elsewhere)
    assert imports.modules == {"json"}
    assert gc.isenabled()
