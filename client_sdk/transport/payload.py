"""An update on its way out, whatever form it leaves in."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from ...privacy.secagg.client.state import Step
from ...privacy.secagg.crypto.signing import SignedMessage
from ...privacy.secagg.protocol.share_messages import SumDigest
from ...protos.messages import Receipt, UploadHeader


@dataclass(frozen=True, slots=True)
class UploadPayload:
    """An update that is ready to be sent, or was sent: then ``receipt`` is the server's decision.

    Under masks ``words`` leave instead of the file.
    """

    header: UploadHeader
    path: Path
    seed: int
    receipt: Receipt | None = None
    words: memoryview | None = field(default=None, repr=False)

    def to_masked(self, words: memoryview, message: bytes) -> UploadPayload:
        """The same update as it leaves under masks; these are kept in memory alone, since they can be made again.

        Args:
            words: the masked update, as bytes.
            message: what the site has signed about them: their SHA-256.
        """
        header = self._protected(message, words.nbytes)
        return UploadPayload(header, self.path, self.seed, words=words)

    def to_shared(self, path: Path, message: bytes) -> UploadPayload:
        """The same update as it leaves in shares.

        Args:
            path: of the file with what is sealed for each site.
            message: what the site has signed about it: its SHA-256.
        """
        return UploadPayload(self._protected(message, path.stat().st_size), path, self.seed)

    def _protected(self, message: bytes, num_bytes: int) -> UploadHeader:
        return UploadHeader(
            run=self.header.run,
            round=self.header.round,
            model_sha256=self.header.model_sha256,
            layout_sha256=self.header.layout_sha256,
            num_bytes=num_bytes,
            sha256=SignedMessage.from_bytes(message).body.hex(),
            num_examples=0,
            num_steps=0,
            masked=message,
            allows_repeats=self.header.allows_repeats,
        )

    def read_chunks(self, offset: int, next_bytes: Callable[[], int]) -> Iterator[bytes | memoryview]:
        """What is to be sent from a byte on, in pieces of as many bytes as ``next_bytes`` says before each.

        Raises:
            OSError: the file cannot be read.
        """
        if self.words is not None:
            while piece := self.words[offset : offset + next_bytes()]:
                yield piece
                offset += len(piece)
            return
        yield from read_file_chunks(self.path, offset, next_bytes)


def read_file_chunks(path: Path, offset: int, next_bytes: Callable[[], int]) -> Iterator[bytes]:
    """A file from a byte on, in pieces of as many bytes as ``next_bytes`` says before each."""
    with path.open("rb") as file:
        file.seek(offset)
        while data := file.read(next_bytes()):
            yield data


def build_sum_shares_payload(step: Step, path: Path) -> UploadPayload:
    """A site's shares of sums on their way out.

    Args:
        step: whose answer says what they are: the SHA-256 with which its body ends.
        path: of the file.
    """
    assert step.reply is not None  # noqa: S101  (it is an answer)
    session = step.state.descriptor
    header = UploadHeader(
        run=session.run,
        round=session.round,
        model_sha256=session.model_digest.hex(),
        layout_sha256=session.layout_digest.hex(),
        num_bytes=path.stat().st_size,
        sha256=SumDigest.from_bytes(SignedMessage.from_bytes(step.reply).body).sha256.hex(),
        num_examples=0,
        num_steps=0,
        masked=step.reply,
    )
    return UploadPayload(header, path, seed=0)
