"""Remember who was ever trained on or held out, so that a split continues while patients come and go.

A split is named by the digest of its first held-out set. It continues as long as no record has been in both sets. Its
name in the ledger has the suffix "+N" once records have joined it N times. That shows whether the stored members are up
to date: after a loss or a rollback they are not, and a new split begins.
"""

from __future__ import annotations

import fcntl
import hashlib
import secrets
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from zipfile import BadZipFile

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from ...core.files import atomic_write, private_folder, storage_errors, write_private
from ...core.recency import mark_newest, sort_oldest_first
from ...errors import BudgetExhausted
from ..held_out.keys import Keys, SplitDigest
from .record_key import open_record_key

MAX_KEPT = 4  # splits per dataset
# If more records have both left and joined, the same patients may have come back with other IDs or preprocessing.
MAX_REPLACED_SHARE = 0.1


@dataclass(frozen=True, slots=True, eq=False)
class Members:
    """The sorted keyed hashes of all records that have been in each set of a split."""

    origin: str
    num_additions: int
    training: Keys
    held_out: Keys

    @property
    def name(self) -> str:
        """The split's name in the ledger."""
        return f"{self.origin}+{self.num_additions}"

    def extend(self, training: Keys, held_out: Keys) -> Members | None:
        """Return the members with the current ones, or None if a record may have changed sets."""
        if _count_common(self.training, held_out) or _count_common(self.held_out, training):
            return None
        num_current = len(training) + len(held_out)
        num_known = _count_common(self.training, training) + _count_common(self.held_out, held_out)
        num_joined, num_left = num_current - num_known, len(self.training) + len(self.held_out) - num_known
        if min(num_joined, num_left) > MAX_REPLACED_SHARE * min(num_current, num_known + num_left):
            return None
        if not num_joined:
            return self
        ever_trained, ever_held_out = np.union1d(self.training, training), np.union1d(self.held_out, held_out)
        return Members(self.origin, self.num_additions + 1, ever_trained, ever_held_out)

    def knows(self, charged: Collection[str]) -> bool:
        """Return whether these are all members under which the ledger has charged the split."""
        return _count_additions(self.origin, charged) <= self.num_additions


def name_split(ledger_folder: Path, dataset: str, split: SplitDigest, charged: Collection[str]) -> str:
    """Record the current members of a dataset's sets, and return the name of the split that they belong to.

    Args:
        charged: The names of the dataset's splits in the ledger.

    Raises:
        Corrupt, StoreError: The members cannot be recorded.
        BudgetExhausted: A dataset that ``exclude_datasets`` has named has some of the records.
    """
    _require_new(ledger_folder, dataset, split)
    key = open_record_key(ledger_folder).hash_key
    training, held_out = _hash_keys(key, split.training), _hash_keys(key, split.held_out)
    folder = _open_folder(ledger_folder, dataset)
    with storage_errors(f"updating {folder}"), _lock(folder):
        paths = sort_oldest_first(folder.glob("*.npz"))
        for path in reversed(paths):
            known = _read(path)
            if known is None or not known.knows(charged):
                continue
            members = known.extend(training, held_out)
            if members is None:
                continue
            if members is not known:
                _write(path, members)
            mark_newest(path, paths)
            return members.name
        members = Members(_choose_origin(split, paths, charged), 1, training, held_out)
        _write(folder / f"{members.origin}.npz", members)
        mark_newest(folder / f"{members.origin}.npz", paths)
        for path in paths[: max(0, len(paths) + 1 - MAX_KEPT)]:
            path.unlink()
        return members.name


def count_known(ledger_folder: Path, dataset: str, split: SplitDigest) -> int:
    """Return how many records of ``split`` have been in either set of a dataset."""
    keys = _hash_keys(open_record_key(ledger_folder).hash_key, np.concatenate([split.training, split.held_out]))
    is_known = np.zeros(len(keys), bool)
    for members in _read_all(ledger_folder, dataset):
        is_known |= np.isin(keys, members.training) | np.isin(keys, members.held_out)
    return int(is_known.sum())


def knows_members(ledger_folder: Path, dataset: str, charged: Collection[str]) -> bool:
    """Return whether all members of a dataset's ``charged`` splits are stored."""
    origins = {members.origin for members in _read_all(ledger_folder, dataset) if members.knows(charged)}
    return all("+" in name and name.partition("+")[0] in origins for name in charged)


def exclude_datasets(ledger_folder: Path, dataset: str, earlier: Collection[str], *, has_keys: bool) -> None:
    """Record that a dataset must have no member of the ``earlier`` ones."""
    write_private(_open_folder(ledger_folder, dataset) / "excluded", "\n".join(earlier))
    if earlier and has_keys:
        write_private(_open_folder(ledger_folder, dataset) / "compared", "")


def require_no_comparison(ledger_folder: Path, dataset: str) -> None:
    """Refuse data without record keys if the dataset's budget was granted after a comparison of keys."""
    if (_locate_folder(ledger_folder, dataset) / "compared").exists():
        raise BudgetExhausted(
            f"the records of dataset {dataset} can no longer be compared with those of earlier budgets: the site must "
            "make its training and held-out sets readable and disjoint"
        )


def _require_new(ledger_folder: Path, dataset: str, split: SplitDigest) -> None:
    path = _open_folder(ledger_folder, dataset) / "excluded"
    with storage_errors(f"reading {path}"):
        excluded = path.read_text().splitlines() if path.exists() else []
    for earlier in excluded:
        if count_known(ledger_folder, earlier, split):
            raise BudgetExhausted(
                f"dataset {dataset} has records for which the budget of dataset {earlier} has already paid: the site "
                "must remove them from the task's data"
            )


def _open_folder(ledger_folder: Path, dataset: str) -> Path:
    open_record_key(ledger_folder)  # first, because a new key's split mode depends on whether this folder exists
    private_folder(ledger_folder / "members")
    return private_folder(_locate_folder(ledger_folder, dataset))


def _locate_folder(ledger_folder: Path, dataset: str) -> Path:
    return ledger_folder / "members" / hashlib.sha256(dataset.encode()).hexdigest()


def _read_all(ledger_folder: Path, dataset: str) -> list[Members]:
    folder = _open_folder(ledger_folder, dataset)
    with storage_errors(f"reading {folder}"), _lock(folder):
        return list(filter(None, map(_read, folder.glob("*.npz"))))


def _choose_origin(digest: str, paths: Collection[Path], charged: Collection[str]) -> str:
    """Return the digest, which continues a split that was charged before members were kept, unless it is taken."""
    if _count_additions(digest, charged) or any(path.stem == digest for path in paths):
        return secrets.token_hex(32)
    return str(digest)


def _count_additions(origin: str, charged: Collection[str]) -> int:
    prefix = f"{origin}+"
    return max((int(name.removeprefix(prefix)) for name in charged if name.startswith(prefix)), default=0)


def _count_common(first: Keys, second: Keys) -> int:
    return len(np.intersect1d(first, second, assume_unique=True))


def _hash_keys(key: bytes, keys: Keys) -> Keys:
    """Return the distinct keyed hashes in order. AES of a single block is a pseudorandom function."""
    blocks = np.zeros((len(keys), 2), "<u8")
    blocks[:, 0] = keys
    encryptor = Cipher(algorithms.AES(key), modes.ECB()).encryptor()  # noqa: S305
    return np.unique(np.frombuffer(encryptor.update(blocks.tobytes()), "<u8")[::2])


def _read(path: Path) -> Members | None:
    with suppress(ValueError, KeyError, EOFError, BadZipFile), path.open("rb") as file, np.load(file) as stored:
        return Members(path.stem, int(stored["num_additions"]), stored["training"], stored["held_out"])
    return None


def _write(path: Path, members: Members) -> None:
    with atomic_write(path, mode=0o600) as file:
        np.savez(file, num_additions=members.num_additions, training=members.training, held_out=members.held_out)


@contextmanager
def _lock(folder: Path) -> Iterator[None]:
    with (folder / "lock").open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield
