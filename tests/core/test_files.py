"""Atomic file writes, with concurrent writers and failures."""

from __future__ import annotations

import os

import pytest
from foedus.core.files import atomic_write


def test_two_who_write_a_file_at_the_same_time_do_not_meet(tmp_path):
    """As a thread does whose work was called off, and the one that was started instead."""
    path = tmp_path / "model"
    with atomic_write(path) as one:
        one.write(b"first, ")
        with atomic_write(path) as other:
            other.write(b"the same")
        assert path.read_bytes() == b"the same"
        one.write(b"and whole")
    assert path.read_bytes() == b"first, and whole"
    assert [*tmp_path.iterdir()] == [path]


def test_what_was_not_written_whole_does_not_appear(tmp_path):
    path = tmp_path / "model"
    with pytest.raises(TypeError), atomic_write(path) as file:
        file.writelines([b"half", None])
    assert not [*tmp_path.iterdir()]


def test_a_durable_write_syncs_the_file_and_then_its_folder(tmp_path, monkeypatch):
    path, synced = tmp_path / "model", []

    def record(descriptor):
        status = os.fstat(descriptor)
        synced.append((status.st_ino, status.st_size, path.exists()))

    monkeypatch.setattr(os, "fsync", record)
    with atomic_write(path) as file:
        file.write(b"whole")
    assert synced == [(path.stat().st_ino, 5, False), (tmp_path.stat().st_ino, tmp_path.stat().st_size, True)]
