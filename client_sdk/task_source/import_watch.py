"""An import hook that makes a seeded block draw the same numbers, whichever libraries were imported before it."""

from __future__ import annotations

import random
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import ModuleType


class _ImportWatcher(threading.local):
    """A meta path finder that acts only in a thread that is inside ``watch_imports``."""

    imports_task_code = True  # through the finders that it calls, so a search for installed modules must skip it

    def __init__(self) -> None:
        self.on_import: list[Callable[[str], None]] = []

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not self.on_import:
            return None
        later = [finder for finder in sys.meta_path[sys.meta_path.index(self) + 1 :] if hasattr(finder, "find_spec")]
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in later)), None)
        if spec and type(loader := spec.loader) is SourceFileLoader and (name == "torch" or "-packages" in loader.path):

            def execute(module: ModuleType) -> None:
                del loader.exec_module
                state = random.getstate()  # importing scikit-learn, for one, draws from this generator
                loader.exec_module(module)
                random.setstate(state)
                for callback in self.on_import:
                    callback(name)

            loader.exec_module = execute  # type: ignore[method-assign]
        return spec


_WATCHER = _ImportWatcher()


@contextmanager
def watch_imports(on_import: Callable[[str], None]) -> Iterator[None]:
    """Undo the draws that installed libraries make on import, and call ``on_import`` with the name of each module."""
    if _WATCHER not in sys.meta_path:
        sys.meta_path.insert(0, _WATCHER)  # for good: removing it could make another thread's import skip a finder
    _WATCHER.on_import.append(on_import)
    try:
        yield
    finally:
        _WATCHER.on_import.pop()
