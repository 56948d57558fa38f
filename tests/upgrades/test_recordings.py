"""The recorded homes work on any machine, for any user, and for the next century."""

import re
import tarfile

from cryptography import x509
from release import each_release
from release_state import RECORDINGS


@each_release
def test_archives_are_portable(release):
    certificates = []
    for path in release.recorded.glob("*.tar.xz"):
        with tarfile.open(path) as archive:
            for member in archive:
                if member.isdir():
                    assert member.mode & 0o700 == 0o700, member.name
                    continue
                assert member.mode & 0o600 == 0o600, member.name
                content = archive.extractfile(member).read()
                assert not re.search(rb"/(tmp|home|root|usr)/|site-packages", content), member.name
                if content.startswith(b"-----BEGIN CERTIFICATE-----"):
                    certificates += x509.load_pem_x509_certificates(content)
    assert max(one.not_valid_before_utc.year for one in certificates) <= 2020
    assert min(one.not_valid_after_utc.year for one in certificates) > 2200


@each_release
def test_every_recorded_server_is_listed(release):
    found = set()
    for path in release.recorded.glob("*.tar.xz"):
        with tarfile.open(path) as archive:
            homes = (re.fullmatch(r"(.*?)/?server/server\.toml", name) for name in archive.getnames())
            found |= {(path.name.removesuffix(".tar.xz"), match[1]) for match in homes if match}
    assert found
    assert found == {(one.archive, one.folder) for one in RECORDINGS if one.release == release}
