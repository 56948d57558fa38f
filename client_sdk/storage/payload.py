"""Upload payloads: plain updates and masked vectors."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from ...privacy.secagg.crypto.signing import SignedMessage
from ...protos.messages import Receipt, UploadHeader


@dataclass(frozen=True, slots=True)
class UploadPayload:
    """An upload's header and content.

    The content is the masked vector ``words`` if set, else the file at ``path``. ``receipt`` is set after delivery.
    """

    header: UploadHeader
    path: Path
    seed: int
    receipt: Receipt | None = None
    words: memoryview | None = field(default=None, repr=False)

    def to_masked(self, words: memoryview, message: bytes) -> UploadPayload:
        """Return the payload for the masked vector ``words``, whose digest is in the signed ``message``.

        The vector stays in memory only, because it can be recomputed.
        """
        header = UploadHeader(
            run=self.header.run,
            round=self.header.round,
            model_sha256=self.header.model_sha256,
            layout_sha256=self.header.layout_sha256,
            num_bytes=words.nbytes,
            sha256=SignedMessage.from_bytes(message).body.hex(),
            num_examples=0,
            num_steps=0,
            masked=message,
            allows_repeats=self.header.allows_repeats,
        )
        return UploadPayload(header, self.path, self.seed, words=words)

    def read_chunks(self, offset: int, next_bytes: Callable[[], int]) -> Iterator[bytes | memoryview]:
        """Yield the content from ``offset`` on, calling ``next_bytes`` for the size of each chunk.

        Raises:
            OSError: the file cannot be read.
        """
        if self.words is not None:
            while chunk := self.words[offset : offset + next_bytes()]:
                yield chunk
                offset += len(chunk)
            return
        yield from read_file_chunks(self.path, offset, next_bytes)


def read_file_chunks(path: Path, offset: int, next_bytes: Callable[[], int]) -> Iterator[bytes]:
    """Yield a file from ``offset`` on, calling ``next_bytes`` for the size of each chunk."""
    with path.open("rb") as file:
        file.seek(offset)
        while data := file.read(next_bytes()):
            yield data
