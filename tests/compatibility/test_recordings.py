"""The recorded homes work on any machine, for any user, and for the next century."""

import re
import tarfile

from cryptography import x509
from release import each_release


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
