"""Writing the chunks of an incoming file."""

import hashlib
import io

from foedus.protos.incoming import AHEAD_BYTES, IncomingFile


class ShortWrites(io.BytesIO):
    def write(self, data):
        return super().write(data[:3])


def test_short_writes_lose_no_bytes():
    incoming = IncomingFile(file := ShortWrites(), 10, 0, hashlib.sha256())
    incoming.write(0, memoryview(b"0123456789"))
    assert file.getvalue() == b"0123456789"


async def test_allocation_ahead_is_bounded_and_keeps_the_resume_offset(tmp_path):
    incoming = await IncomingFile.resume(path := tmp_path / "part", 1 << 40)
    incoming.write(0, memoryview(b"abc"))
    incoming.close()
    assert 512 * path.stat().st_blocks <= 2 * AHEAD_BYTES
    resumed = await IncomingFile.resume(path, 1 << 40)
    resumed.close()
    assert resumed.received == 3
