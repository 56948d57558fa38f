"""The model card of an exported folder."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence
from pathlib import Path

from .... import __version__
from ....core.files import sha256_file, write
from ....models.card import ModelCard, Sections, Table, extend_card, locate_card, read_card, tabulate_classes
from ....models.modelfile import NOT_PRIVATE

README = "README.md"
UNKNOWN = "This model was exported without a run's record, so this card states no sites, metrics or privacy guarantee."


def write_folder_card(
    folder: Path,
    source: Path | None,
    name: str,
    labels: Sequence[str],
    warn: Callable[[str], None],
    is_adapted: bool = False,
    columns: Sequence[str] = (),
) -> None:
    """Write a new folder's README: the card of the model file ``source``, if it has one, and the files' digests."""
    text = ""
    if source is not None and locate_card(source).exists():
        text = read_card(source)
        if not text:
            warn(f"{locate_card(source)} does not name the digest of {source}, so it is not used for {README}")
    if not text:
        origin = NOT_PRIVATE if is_adapted else UNKNOWN
        text = ModelCard(name=name, sections={"Origin": [origin], "Classes": [tabulate_classes(labels)]}).render()
    (folder / README).unlink(missing_ok=True)  # peft's empty template
    files = sorted(path for path in folder.rglob("*") if path.is_file())
    digests = Table(("File", "SHA-256"), [(path.relative_to(folder).as_posix(), sha256_file(path)) for path in files])
    sections: Sections = {
        "Input columns": [tabulate_classes(columns)],
        "Exported files": (f"Exported by foedus {__version__}.", digests),
    }
    write(folder / README, extend_card(text, _describe_library(folder), sections), durable=False)


def _describe_library(folder: Path) -> dict[str, str]:
    """Return the keys that tell the Hub how to load the folder. It rejects a base that is a local path."""
    if (folder / "adapter_config.json").exists():
        base = json.loads((folder / "adapter_config.json").read_bytes()).get("base_model_name_or_path") or ""
        if re.fullmatch(r"(\w[\w.-]*/)?\w[\w.-]*", base) and not Path(base).exists():
            return {"library_name": "peft", "base_model": base}
        return {"library_name": "peft"}
    if (folder / "model.onnx").exists():
        return {"library_name": "onnx"}
    if (folder / "config.json").exists():
        return {"library_name": "transformers"}
    return {}
