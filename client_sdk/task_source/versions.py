"""The versions of the tasks whose code comes with studies. See docs/design/studies.md.

A version passes through three states:

1. *Proposed*: its source is stored as JSON, which Python cannot import.
2. *Unpacked*: a person has approved its digest, and its files are in a folder with that name.
3. *Approved*: it has also passed the checks of an approval, so runs may use it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import tomlkit

from ...core.configuration import validate, validate_json
from ...core.files import private_folder, sha256_file, storage_errors, write_private
from ...core.inputs import read_text
from ...core.toml_parser import parse_toml
from ...errors import ConfigError
from ...privacy.submitters.source import TaskSource
from ..config import SiteConfig
from .snapshot import FOLDER, read_code
from .store import get_copy_path, save_copy


class Version(NamedTuple):
    """A version of a task: the digest of its code, and its ``FILE.py:NAME`` within that code."""

    sha256: str
    entry: str

    @property
    def key(self) -> str:
        """A digest that also covers the entry."""
        return hashlib.sha256(" ".join(self).encode()).hexdigest()

    @property
    def path(self) -> str:
        """The entry, relative to the site's home. It exists only once the version is unpacked."""
        return f"{FOLDER}/{self.sha256}/{self.entry}"


_CHOSEN: ContextVar[tuple[str, Version] | None] = ContextVar("chosen version", default=None)


@dataclass(frozen=True, slots=True)
class VersionStore:
    """The proposed code in a site's home. Its methods raise ``StoreError``, and ``ConfigError`` for a damaged file."""

    home: Path

    def save(self, source: TaskSource) -> Version:
        """Store a source as a proposal."""
        version = Version(source.sha256, source.entry)
        private_folder(self._locate(version).parent)
        write_private(self._locate(version), source.model_dump_json())
        return version

    def read(self, version: Version) -> TaskSource:
        """Return the source of a version in any state."""
        path = self._locate(version)
        source = validate_json(TaskSource, read_text(path), str(path))
        if (source.sha256, source.entry) != version:
            raise ConfigError(f"{path} was modified", hint="restart the site, which fetches the study's code again")
        return source

    def unpack(self, task: str, version: Version) -> None:
        """Write the files of a version whose digest a person has approved, in place of any that were modified."""
        folder, source = self.home / FOLDER / version.sha256, self.read(version)
        with storage_errors(f"writing to {folder}"):
            for name, text in source.files.items():
                private_folder((folder / name).parent)
                write_private(folder / name, text.encode())
        save_copy(get_copy_path(self.home, task, version.sha256), read_code(version.path, self.home), reviewed=True)

    def is_unpacked(self, sha256: str) -> bool:
        """Return whether a digest is that of unpacked code."""
        return bool(sha256) and (self.home / FOLDER / sha256).is_dir()

    def approve(self, task: str, version: Version) -> None:
        """Let runs use an unpacked version. It becomes the task's latest one."""
        versions = [*(one for one in self.list_approved(task) if one != version), version]
        write_private(self.home / FOLDER / f"{task}.versions", "".join(f"{' '.join(one)}\n" for one in versions))

    def list_approved(self, task: str) -> list[Version]:
        """Return a task's approved versions, oldest first."""
        path = self.home / FOLDER / f"{task}.versions"
        return [Version(line[:64], line[65:]) for line in read_text(path).splitlines()] if path.exists() else []

    def list_usable(self, task: str) -> list[Version]:
        """Return the approved versions, followed by that of ``use_version``."""
        chosen = _CHOSEN.get()
        return self.list_approved(task) + ([chosen[1]] if chosen and chosen[0] == task else [])

    def read_person(self, task: str) -> str:
        """Return what identifies a person in all versions of a task, or "" if none has named one."""
        path = self.home / FOLDER / f"{task}.person"
        return read_text(path) if path.exists() else ""

    def save_person(self, task: str, statement: str) -> None:
        """Set the result of ``read_person``."""
        write_private(self.home / FOLDER / f"{task}.person", statement)

    def note_model(self, model_sha256: str, run: str) -> None:
        """Remember the run of a model file, which does not name it, if the site has any proposed task."""
        if any((self.home / FOLDER).glob("*.versions")):
            write_private(self.home / FOLDER / f"{model_sha256}.run", run)

    def find_run(self, model: Path) -> str:
        """Return the run that ``note_model`` has for a file, or ""."""
        if not model.is_file() or not any((self.home / FOLDER).glob("*.run")):
            return ""
        path = self.home / FOLDER / f"{sha256_file(model)}.run"
        return read_text(path) if path.exists() else ""

    def _locate(self, version: Version) -> Path:
        return self.home / "studies" / "code" / f"{version.key}.json"


@contextmanager
def use_version(task: str, version: Version | None) -> Iterator[None]:
    """Within the block, a command of the site's administrator uses this version of a task instead of the latest."""
    token = _CHOSEN.set(version and (task, version))
    try:
        yield
    finally:
        _CHOSEN.reset(token)


def resolve_entries(home: Path, chosen: Mapping[str, Version] | None = None) -> str:
    """Return the text of ``site.toml`` with the entry of each proposed task's latest or ``chosen`` version.

    A proposed task without a version is left out.
    """
    text = read_text(home / "site.toml")
    values = parse_toml(text, str(home / "site.toml"))
    proposed = validate(SiteConfig, values, str(home / "site.toml")).proposed_tasks
    for name in proposed:
        versions = [chosen[name]] if chosen and name in chosen else VersionStore(home).list_usable(name)
        if versions:
            values["tasks"][name]["entry"] = versions[-1].path
        else:
            del values["tasks"][name]
    return tomlkit.dumps(values) if proposed else text


def load_config(home: Path) -> SiteConfig:
    """Read ``site.toml`` for a command that loads tasks. See ``resolve_entries``."""
    source = str(home / "site.toml")
    return validate(SiteConfig, parse_toml(resolve_entries(home), source), source)
