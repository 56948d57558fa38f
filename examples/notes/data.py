"""Read and write the MTS-Dialog CSV files. See DATA.md."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from ...core.files import write
from ...core.inputs import read_text
from ...core.name_lookup import nearest
from ...errors import ConfigError

Dialogue = dict[str, str]

TEXT, LABEL = "dialogue", "section_header"
MAX_BYTES = 16 << 20
# The dataset's labels, in the order of the model's outputs.
SECTIONS = (
    "ALLERGY",
    "ASSESSMENT",
    "CC",  # chief complaint
    "DIAGNOSIS",
    "DISPOSITION",
    "EDCOURSE",  # emergency department course
    "EXAM",  # physical exam
    "FAM/SOCHX",  # family and social history
    "GENHX",  # history of present illness
    "GYNHX",  # gynecologic history
    "IMAGING",
    "IMMUNIZATIONS",
    "LABS",  # lab results
    "MEDICATIONS",
    "OTHER_HISTORY",
    "PASTMEDICALHX",  # past medical history
    "PASTSURGICAL",  # past surgeries
    "PLAN",
    "PROCEDURES",
    "ROS",  # review of systems
)

_DELIMITERS = ",;\t|"
_MAX_TITLE_LINES = 20  # lines above the header


def read_dialogues(path: Path) -> list[Dialogue]:
    """Read a CSV file's dialogues and labels. Titles above the header, blank rows and other columns are ignored.

    Raises:
        ConfigError: The file is unreadable or malformed, or a row has no dialogue or an unknown label.
    """
    lines = io.StringIO(read_text(path, MAX_BYTES)).readlines()
    start, delimiter, header = _find_header(path, lines)
    dialogues = []
    for line, cells in _read_rows(path, lines, start + 1, delimiter):
        if list(map(_normalise_name, cells)) == header:  # concatenated files repeat their header
            continue
        where, row = f"{path}, line {line}", dict(zip(header, cells, strict=False))
        if any(cell.strip() for cell in cells[len(header) :]) or not row.keys() >= {TEXT, LABEL}:
            raise ConfigError(
                f"{where} has {len(cells)} fields, but the header has {len(header)}",
                hint="remove lines that are not data, and quote text that contains the separator or a line break",
            )
        text, label = row[TEXT].strip(), row[LABEL].strip().upper()
        if label not in SECTIONS:
            raise ConfigError(f"{where} has the unknown {LABEL} {label[:40]!r}", hint=nearest(label[:40], SECTIONS))
        if not text:
            raise ConfigError(f"{where} has no {TEXT}", hint="complete or remove the row")
        dialogues.append({TEXT: text, LABEL: label})
    if not dialogues:
        raise ConfigError(f"{path} has a header but no dialogues")
    return dialogues


def write_dialogues(path: Path, dialogues: Sequence[Dialogue]) -> None:
    """Write a file for ``read_dialogues``."""
    text = io.StringIO()
    writer = csv.DictWriter(text, (LABEL, TEXT))
    writer.writeheader()
    writer.writerows(dialogues)
    write(path, text.getvalue())


def _find_header(path: Path, lines: Sequence[str]) -> tuple[int, str, list[str]]:
    """Return the index of the header line, its delimiter and its normalised column names."""
    for index, line in enumerate(lines[: _MAX_TITLE_LINES + 1]):
        for delimiter in _DELIMITERS:
            names = [_normalise_name(name) for name in line.split(delimiter)]
            if {TEXT, LABEL} <= set(names):
                if names.count(TEXT) + names.count(LABEL) > 2:
                    raise ConfigError(f"{path} has two columns named {TEXT} or {LABEL}", hint="remove one")
                return index, delimiter, names
    raise ConfigError(
        f"{path} has no header with the columns {TEXT} and {LABEL}", hint="use the CSV files of MTS-Dialog"
    )


def _read_rows(path: Path, lines: Sequence[str], start: int, delimiter: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the rows that are not blank, each with the number of its first line."""
    reader, line = csv.reader(lines[start:], delimiter=delimiter, skipinitialspace=True, strict=True), start + 1
    try:
        for cells in reader:
            if any(cell.strip() for cell in cells):
                yield line, cells
            line = start + reader.line_num + 1
    except csv.Error as error:
        raise ConfigError(
            f"{path}, line {line} is not valid CSV: {error}", hint="check its quotes, and that the file is complete"
        ) from None


def _normalise_name(name: str) -> str:
    return re.sub(r"[\s-]+", "_", name.strip().strip('"').strip().lower())
