"""Export a run's history as a CSV file."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from ....core.files import storage_errors, write
from ....core.overwrite import check_output
from ....core.spreadsheet import format_csv

if TYPE_CHECKING:
    from ..results import Run

_FIRST_COLUMNS = ("round", "seconds", "num_sites")


class CsvTracker:
    """Write the columns of ``Run.frame`` to a CSV file, replacing it atomically.

    Sites choose the names of metrics, so a name that a spreadsheet would run as a formula gets a leading apostrophe.

    Args:
        path: The file. It may hold an earlier export.
        overwrite: Also replace any other file, instead of raising ``ConfigError``.
    """

    def __init__(self, path: str | os.PathLike[str], *, overwrite: bool = False) -> None:
        self.path = Path(path).expanduser().absolute()
        self._overwrite = overwrite
        self._check_path()  # before the run spends anything

    def __str__(self) -> str:
        return f"CSV file {self.path}"

    def write(self, run: Run) -> None:
        """Write one row per completed round."""
        rows = run.rows()
        columns = list(dict.fromkeys([*_FIRST_COLUMNS, *(name for row in rows for name in row)]))
        self._check_path()
        write(self.path, format_csv(columns, ([row.get(name) for name in columns] for row in rows)))

    def _check_path(self) -> None:
        if self.path.is_file():
            with storage_errors(f"reading {self.path}"), self.path.open(encoding="utf-8-sig", errors="replace") as file:
                is_export = file.read(len(header := ",".join(_FIRST_COLUMNS))) == header
            check_output(self.path, overwrite=self._overwrite or is_export)
