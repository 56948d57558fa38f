"""Run pyreadstat in a process of its own, because a damaged file can crash its C library or exhaust memory.

Standard input has a line of JSON with the request, and then the file. Standard output gets an Arrow stream with the
requested columns, whose schema carries the rest of the answer as JSON. This script imports nothing from foedus.
"""

from __future__ import annotations

import io
import json
import resource
import sys
import warnings
from contextlib import suppress
from typing import Any

import pyarrow as pa

MAX_MEMORY_BYTES = 8 << 30
_TYPES = {"string": pa.large_string(), "float": pa.float32()}  # a float64 holds every stored integer


class _WithoutPandas:
    """An import hook that hides pandas. Arrow imports it if it can, which takes longer than reading most files."""

    def find_spec(self, name: str, *_: object) -> None:
        if name == "pandas":
            raise ModuleNotFoundError(name=name)


def read(request: dict[str, Any], content: bytes) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the requested columns and the file's metadata. User-defined and tagged missing values become nulls."""
    import pyreadstat

    # pyreadstat knows only some date formats, and wraps durations at 24 hours.
    data, meta = getattr(pyreadstat, request["function"])(
        io.BytesIO(content), output_format="dict", disable_datetime_conversion=True, **request["arguments"]
    )
    if None in data:
        raise ValueError("a column has no name")
    types = meta.readstat_variable_types
    columns = {name: pa.array(data.pop(name), _TYPES.get(types[name], pa.float64())) for name in list(data)}
    return columns, {
        "num_rows": meta.number_rows,
        "row_bytes": sum(meta.variable_storage_width.values()),
        "formats": meta.original_variable_types,
        "variable_labels": meta.column_names_to_labels,
        "labels": {name: list(labels.items()) for name, labels in meta.variable_value_labels.items()},
    }


def main() -> None:
    """Answer one request."""
    request = json.loads(sys.stdin.buffer.readline())
    limits = {resource.RLIMIT_CORE: 0, resource.RLIMIT_AS: MAX_MEMORY_BYTES, resource.RLIMIT_CPU: request["seconds"]}
    for kind, limit in limits.items():
        with suppress(ValueError, OSError):  # the limit is already lower, or the system has none
            resource.setrlimit(kind, (limit, limit))
    sys.meta_path.insert(0, _WithoutPandas())
    warnings.filterwarnings("error", "column .* is duplicated")
    try:
        columns, answer = read(request, sys.stdin.buffer.read())
        if sum(column.nbytes for column in columns.values()) > request["max_bytes"]:
            columns, answer = {}, {"error": "too large"}
    except MemoryError:  # includes Arrow's
        columns, answer = {}, {"error": "MemoryError"}
    except Exception as error:  # noqa: BLE001 - the parent reports it
        columns, answer = {}, {"error": type(error).__name__, "message": str(error)}
    table = pa.table(columns, metadata={"answer": json.dumps(answer)})
    with pa.ipc.new_stream(sys.stdout.buffer, table.schema) as stream:
        stream.write_table(table)


if __name__ == "__main__":
    main()
