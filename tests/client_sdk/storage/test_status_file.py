"""The status file is overwritten in place, and its reader tolerates a concurrent or interrupted write."""

import pytest
from foedus.client_sdk.storage.status_file import read_status, write_status
from foedus.errors import StoreError


def test_a_status_replaces_a_longer_or_shorter_one_in_the_same_file(tmp_path):
    write_status(path := tmp_path / "status.json", {})
    (link := tmp_path / "link").hardlink_to(path)
    for length in (10, 5000, 3):
        write_status(path, status := {"running": True, "working_on": "x" * length})
        assert read_status(link) == status


def test_a_read_that_overlaps_a_write_is_repeated(tmp_path, monkeypatch):
    (path := tmp_path / "status.json").write_text('{"running": tr')
    monkeypatch.setattr("time.sleep", lambda _: write_status(path, {"running": True}))
    assert read_status(path) == {"running": True}


def test_a_missing_or_damaged_status_means_not_running(tmp_path):
    path = tmp_path / "status.json"
    assert read_status(path)["running"] is False
    path.write_bytes(bytes(20))
    assert read_status(path)["running"] is False


def test_a_failed_write_is_a_store_error(tmp_path):
    with pytest.raises(StoreError, match="writing"):
        write_status(tmp_path, {})
