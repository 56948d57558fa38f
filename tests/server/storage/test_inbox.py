"""Partial uploads in the server's inbox."""

from pathlib import Path
from unittest.mock import patch

from foedus.server.storage.blobs import Inbox


def test_site_keeps_one_partial_upload_and_the_folder_is_listed_once(tmp_path):
    for site in ("a", "ab"):
        Inbox(tmp_path).open_partial("run", 1, site, "old")
    restarted = Inbox(tmp_path)
    with patch.object(Path, "glob", autospec=True, side_effect=Path.glob) as glob:
        for site, digest in (("a", "new"), ("b", "old"), ("b", "new")):
            restarted.open_partial("run", 1, site, digest)
    assert glob.call_count == 1
    assert {path.name for path in (tmp_path / "run/1").iterdir()} == {"a~new.part", "ab~old.part", "b~new.part"}
