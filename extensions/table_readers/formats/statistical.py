"""Read the columns of an SPSS, Stata or SAS file with pyreadstat."""

from __future__ import annotations

import codecs
import json
import os
import re
import subprocess
import sys
from collections.abc import Collection
from dataclasses import dataclass
from importlib.util import find_spec
from itertools import islice
from typing import IO, Any

import pyarrow as pa
import pyarrow.compute as pc

from ....core.extras import diagnose_import
from ....errors import ConfigError
from ..grid import MAX_BYTES, MAX_COLUMNS, Strings, damaged, too_large
from ..strings import rewrite, to_mask
from . import readstat_worker
from .encoding import NOT_A_TABLE, explain_encoding

MAGIC_BYTES = 512
MAX_READ_CELLS = 50_000_000  # pyreadstat makes a Python object of each
_MIN_SECONDS, _BYTES_PER_SECOND = 120, 1 << 19
_XPORT_RECORD_BYTES = 80
_XPORT_HEADER = b"HEADER RECORD*******"


@dataclass(frozen=True, slots=True)
class Format:
    """A file format, pyreadstat's function for it, and a pattern for the start of its files."""

    program: str
    name: str
    function: str
    magic: bytes


_SAV = Format("SPSS", "SPSS", "read_sav", rb"\$FL[23]@\(#\)")
# Lines of 80 characters hold a banner and a character table, and then the signature.
_POR = Format("SPSS", "SPSS portable", "read_por", rb"(?s).{200,480}SPSSPORT[A-Z]8/")
_DTA = Format("Stata", "Stata", "read_dta", rb"<stata_dta>")
_OLD_DTA = Format("Stata", "Stata", "read_dta", rb"[\x66-\x73][\x01\x02]\x01")
_SAS = Format("SAS", "SAS", "read_sas7bdat", rb"\x00{12}\xc2\xea\x81\x60\xb3\x14\x11\xcf")
_XPORT = Format("SAS", "SAS transport", "read_xport", re.escape(_XPORT_HEADER) + rb"LIB(RARY|V8  ) HEADER")
_UNREADABLE = {
    rb"(?s).{8}ENCRYPTEDSAV": "it is an SPSS file with a password; save a copy without one",
    rb"\*\*COMPRESSED\*\* ": "it was written by SAS's PROC CPORT; export it with the XPORT engine or as .sas7bdat",
    rb"\x00{12}\xc2\xea\x81\x63": "it is a SAS catalog; use the .sas7bdat file",
}


def detect_format(start: bytes) -> Format | None:
    """Return the format of a file that begins with these ``MAGIC_BYTES``, or None.

    Raises:
        ConfigError: it comes from one of these programs, but cannot be read.
    """
    for magic, hint in _UNREADABLE.items():
        if re.match(magic, start):
            raise ConfigError(NOT_A_TABLE, hint=hint)
    return next((one for one in (_SAV, _POR, _DTA, _OLD_DTA, _SAS, _XPORT) if re.match(one.magic, start)), None)


@dataclass(frozen=True, slots=True)
class Variable:
    """A column as the file stores it.

    Attributes:
        values: A chunked array of strings or floats, with nulls for every kind of missing value.
        display: Its display format, which is all that marks a date.
        labels: Its value labels, by code.
        label: Its variable label, or "".
    """

    values: Strings
    display: str
    labels: dict[float | str, str]
    label: str = ""


class StatisticalFile:
    """An SPSS, Stata or SAS file. Its first record counts as row 1.

    Attributes:
        legacy_sample: Some undecoded text, if Windows-1252 had to be assumed.

    Raises:
        ConfigError: it is damaged or too large.
    """

    def __init__(self, file: IO[bytes], format: Format, max_bytes: int, encoding: str | None) -> None:
        if find_spec("pyreadstat") is None:
            raise diagnose_import(missing := ModuleNotFoundError(name="pyreadstat")) or missing
        # A single read would reserve the whole limit, however small the file is.
        blocks = islice(iter(lambda: file.read(1 << 20), b""), (max_bytes >> 20) + 1)
        self.format, self._encoding, self._content = format, encoding, b"".join(blocks)
        self.legacy_sample = b""
        if len(self._content) > max_bytes:
            raise too_large(f"{max_bytes >> 20} MiB after decompression for a file of this size")
        # Latin-1 keeps every byte, so that Python can decode text whose encoding the file does not state.
        unstated = format in (_OLD_DTA, _XPORT) or b"<release>117<" in self._content[:40]
        self._decodes = format != _POR and (unstated or encoding is not None)
        table, answer = self._run(metadataonly=True)
        self._names: list[str] = table.column_names
        self.header = [self._decode(name) for name in self._names]
        self._claimed_rows: int = answer["num_rows"] or 0
        if len(self.header) > 2 * MAX_COLUMNS:  # Stata/SE allows 32,767
            raise too_large(f"{2 * MAX_COLUMNS:,} columns")
        if not self.header or self._claimed_rows > max_bytes:
            raise damaged(format.name, ValueError("its header does not fit its size"))
        self._check_end(answer["row_bytes"])

    def read(self, positions: Collection[int]) -> dict[int, Variable]:
        """Return the columns at these positions."""
        names = {position: self._names[position] for position in positions}
        max_rows = MAX_READ_CELLS // len(names)
        if self._claimed_rows <= max_rows:
            table, answer = self._run(usecols=list(names.values()), row_limit=0 if self._claimed_rows else max_rows + 1)
        if self._claimed_rows > max_rows or table.num_rows > max_rows:
            raise too_large(f"{MAX_READ_CELLS:,} cells in the columns that are read")
        variables = {}
        for position, name in names.items():
            values = table.column(name)
            is_text = pa.types.is_large_string(values.type)
            labels = {
                self._decode(code) if is_text else float(code): self._decode(label)
                for code, label in answer["labels"].get(name, ())
                if isinstance(code, str) == is_text  # a letter among numbers is a tagged missing value
            }
            values = self._decode_cells(values) if is_text else values
            label = self._decode(answer["variable_labels"].get(name) or "")
            variables[position] = Variable(values, answer["formats"][name] or "", labels, label)
        return variables

    def _check_end(self, row_bytes: int) -> None:
        """Refuse what the library would read without an error as fewer rows, lost labels or wrong numbers."""
        content, complete = self._content, True
        if self.format == _DTA:
            complete = b"</stata_dta>" in content[-MAGIC_BYTES:]
        elif self.format == _POR:
            complete = content[-MAGIC_BYTES:].rstrip(b"\r\n \0\x1a").endswith(b"Z")
        elif self.format == _XPORT:
            if content.count(_XPORT_HEADER + b"MEMB") > 1:
                raise ConfigError(
                    "the SAS transport file has several data sets", hint="export each to a file of its own"
                )
            num_bytes = len(content) - content.find(_XPORT_HEADER + b"OBS") - _XPORT_RECORD_BYTES
            padding = content[len(content) - num_bytes % max(row_bytes, 1) :]
            complete = len(content) % _XPORT_RECORD_BYTES == 0 and not padding.strip(b" \0")
        if not complete:
            raise ConfigError("the file seems to be cut off", hint="export or copy it again")

    def _run(self, **arguments: Any) -> tuple[Any, dict[str, Any]]:
        """Return the Arrow table and the metadata that ``readstat_worker`` reads with these arguments."""
        seconds = _MIN_SECONDS + len(self._content) // _BYTES_PER_SECOND
        arguments |= {"encoding": "ISO-8859-1"} if self._decodes else {}
        request = {"function": self.format.function, "arguments": arguments, "seconds": seconds, "max_bytes": MAX_BYTES}
        done = subprocess.run(
            [sys.executable, "-P", readstat_worker.__file__],
            input=json.dumps(request).encode() + b"\n" + self._content,
            capture_output=True,
            check=False,
            # A thread pool for each core would use up the worker's address space.
            env=os.environ | {"OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1"},
        )
        if done.returncode:
            reason = "".join(done.stderr.decode(errors="replace").strip().splitlines()[-1:])
            raise damaged(
                self.format.name, ValueError(f"pyreadstat ended with status {done.returncode} {reason}".strip())
            )
        table = pa.ipc.open_stream(done.stdout).read_all()
        answer = json.loads(table.schema.metadata[b"answer"])
        if answer.get("error") == "too large":
            raise too_large(f"{MAX_BYTES >> 30} GiB after decompression")
        if answer.get("error") == "MemoryError":
            raise ConfigError(
                "there is not enough memory to read the table",
                hint=f"allow the process {readstat_worker.MAX_MEMORY_BYTES >> 30} GiB, which is the most that it uses, "
                "or export only the rows and columns needed",
            )
        if answer.get("error") == "UnicodeDecodeError" or "encoding" in answer.get("message", ""):
            raise explain_encoding(answer["message"])
        if "error" in answer:
            raise damaged(self.format.name, ValueError(answer["message"]))
        return table, answer

    def _decode_cells(self, values: Strings) -> Strings:
        cells = values.cast(pa.string()).combine_chunks().fill_null("")
        if self._decodes:
            cells = rewrite(cells, ~to_mask(pc.string_is_ascii(cells)), self._decode)
        return pa.chunked_array([cells])

    def _decode(self, text: str) -> str:
        if not self._decodes or text.isascii():
            return text
        data = text.encode("latin-1")
        try:
            if self._encoding is None:
                return data.decode()
            # A fixed width can cut the last character short. The incremental decoder drops it.
            return codecs.getincrementaldecoder(self._encoding)().decode(data)
        except UnicodeError as error:
            if self._encoding is not None:
                raise explain_encoding(str(error)) from None
        if len(self.legacy_sample) < 1 << 16:
            self.legacy_sample += data + b"\n"
        return data.decode("cp1252", "replace")
