"""Model cards in Hugging Face's format: Markdown with YAML front matter.

The card of a model file is ``FILE.md``, and ``export_model`` carries it over to the folder's ``README.md``. A card ends
with a checksum, by which foedus recognises the cards that it may replace.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

from ..core.files import sha256_file, storage_errors
from ..core.output import escape
from ..core.overwrite import CHECKSUM, add_checksum, write_output
from ..errors import ConfigError, FoedusError

# Inline markup, emphasis by underscores, the start of a list or a rule, and the start of an automatic link.
_MARKUP = re.compile(r"[\\`*\[\]|#&~$@>]|(?<![^\W_])_|^[-+=]|:(?=//)|(?<=www)\.")


class Table(NamedTuple):
    """A table of plain text."""

    headings: Sequence[str]
    rows: Sequence[Sequence[str]]


Sections: TypeAlias = Mapping[str, Sequence[str | Table]]


@dataclass(frozen=True, kw_only=True)
class ModelCard:
    """The content of a model card. All strings are plain text, which ``render`` escapes.

    Attributes:
        sections: Paragraphs and tables by heading. Empty ones are omitted.
        sha256: The digest of the model file that the card describes.
        metrics: For ``model-index``, each metric's "value" and, if it has a 95% interval, "low" and "high".
        task, dataset: What the metrics were measured on.
    """

    name: str
    sections: Sections
    sha256: str = ""
    metrics: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    task: str = "other"
    dataset: str = "Held-out records"

    def render(self) -> str:
        """Return the card as Markdown."""
        metadata: dict[str, Any] = {"tags": ["foedus"]}
        if self.sha256:
            metadata["model_sha256"] = self.sha256
        metrics = [_index_metric(name, one) for name, one in self.metrics.items() if math.isfinite(one["value"])]
        if metrics:
            dataset = {"type": "held-out", "name": self.dataset}
            result = {"task": {"type": self.task}, "dataset": dataset, "metrics": metrics}
            metadata["model-index"] = [{"name": self.name, "results": [result]}]
        return f"---{_format_yaml(metadata)}\n---\n\n# {_escape_markdown(self.name)}\n{_format_sections(self.sections)}"


def tabulate_classes(labels: Sequence[str]) -> Table:
    """Return the table of a model's class names, or of its columns' names."""
    return Table(("Index", "Name"), [(str(index), name) for index, name in enumerate(labels)])


def format_digest(sha256: str) -> str:
    """Return a digest of task code, or "unknown". A task that exists only in memory reports zeros."""
    return sha256 if sha256.strip("0") else "unknown"


def locate_card(model: Path) -> Path:
    """Return the path of a model file's card."""
    return model.with_name(f"{model.name}.md")


def write_card(model: Path, card: ModelCard, *, mode: int = 0o644) -> str:
    """Write a card beside a model file and return "". If that fails, or a user wrote that file, return a warning."""
    path = locate_card(model)
    try:
        write_output(path, add_checksum(card.render(), "card"), overwrite=False, mode=mode)
    except ConfigError:
        return f"{path} has your own text and was kept; it may describe another model. Move it to get a new card"
    except (OSError, FoedusError) as error:
        return f"no model card was written: {error}"
    return ""


def read_card(model: Path) -> str:
    """Return the card of a model file with any edits, or "" if no card names the file's digest."""
    text = _read_text(locate_card(model))
    named = re.search(r"^model_sha256: ['\"]?([0-9a-f]{64})", text, re.MULTILINE)
    if named is None or named[1] != sha256_file(model):
        return ""
    return CHECKSUM.sub("", text)


def extend_card(text: str, metadata: Mapping[str, str], sections: Sections) -> str:
    """Add sections to a rendered card, and the keys that its front matter lacks."""
    missing = {key: value for key, value in metadata.items() if f"\n{key}:" not in text.partition("\n---")[0]}
    return text.replace("---", f"---{_format_yaml(missing)}", 1) + _format_sections(sections)


def _read_text(path: Path) -> str:
    if not path.is_file():
        return ""
    with storage_errors(f"reading {path}"):
        return path.read_text(encoding="utf-8-sig", errors="replace")


def _index_metric(name: str, metric: Mapping[str, float]) -> dict[str, Any]:
    entry: dict[str, Any] = {"type": name, "value": metric["value"]}
    if "low" in metric:
        entry["args"] = {"confidence_level": 0.95, "low": metric["low"], "high": metric["high"]}
    return entry


def _format_yaml(value: Any, indent: str = "") -> str:
    """Return the YAML that follows a key's colon."""
    if isinstance(value, Mapping):
        return "".join(f"\n{indent}{key}:{_format_yaml(item, indent + '  ')}" for key, item in value.items())
    if isinstance(value, list):
        return "".join(f"\n{indent}- {_format_yaml(item, indent + '  ').lstrip()}" for item in value)
    if isinstance(value, str):
        return " " + json.dumps(escape(value), ensure_ascii=False).replace("<", r"\u003c")
    return f" {value:#.6g}"  # YAML 1.1 reads 1e-05, which has no point, as a string


def _format_sections(sections: Sections) -> str:
    text = ""
    for heading, blocks in sections.items():
        body = "\n\n".join(filter(None, map(_format_block, blocks)))
        if body:
            text += f"\n## {_escape_markdown(heading)}\n\n{body}\n"
    return text


def _format_block(block: str | Table) -> str:
    if isinstance(block, str):
        return _escape_markdown(block)
    if not block.rows:
        return ""
    lines = [f"| {' | '.join(map(_escape_markdown, row))} |" for row in (block.headings, *block.rows)]
    lines.insert(1, "|---" * len(block.headings) + "|")
    return "\n".join(lines)


def _escape_markdown(text: str) -> str:
    escaped = _MARKUP.sub(r"\\\g<0>", escape(" ".join(text.split()))).replace("<", "&lt;")
    return re.sub(r"^(\d+)([.)])(?= |$)", r"\1\\\2", escaped)  # a numbered list
