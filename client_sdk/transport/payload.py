"""An update on its way out, whatever form it leaves in."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from ...privacy.secagg.client.state import Step
from ...privacy.secagg.crypto.signing import Signed
from ...privacy.secagg.protocol.share_messages import SumNamed
from ...protos.messages import Receipt, UploadHeader


@dataclass(frozen=True, slots=True)
class Parcel:
    """An update that is ready to be sent, or was sent: then ``receipt`` is the server's decision.

    Under masks ``words`` leave instead of the file.
    """

    header: UploadHeader
    path: Path
    seed: int
    receipt: Receipt | None = None
    words: memoryview | None = field(default=None, repr=False)

    def masked(self, words: memoryview, message: bytes) -> Parcel:
        """The same update as it leaves under masks; these are kept in memory alone, since they can be made again.

        Args:
            words: the masked update, as bytes.
            message: what the site has signed about them: their SHA-256.
        """
        header = self._protected(message, words.nbytes)
        return Parcel(header, self.path, self.seed, words=words)

    def shared(self, path: Path, message: bytes) -> Parcel:
        """The same update as it leaves in shares.

        Args:
            path: of the file with what is sealed for each site.
            message: what the site has signed about it: its SHA-256.
        """
        return Parcel(self._protected(message, path.stat().st_size), path, self.seed)

    def _protected(self, message: bytes, num_bytes: int) -> UploadHeader:
        return UploadHeader(
            run=self.header.run,
            round=self.header.round,
            model_sha256=self.header.model_sha256,
            layout_sha256=self.header.layout_sha256,
            num_bytes=num_bytes,
            sha256=Signed.from_bytes(message).body.hex(),
            num_examples=0,
            num_steps=0,
            masked=message,
            allows_repeats=self.header.allows_repeats,
        )

    def pieces(self, offset: int, next_bytes: Callable[[], int]) -> Iterator[bytes | memoryview]:
        """What is to be sent from a byte on, in pieces of as many bytes as ``next_bytes`` says before each.

        Raises:
            OSError: the file cannot be read.
        """
        if self.words is not None:
            while piece := self.words[offset : offset + next_bytes()]:
                yield piece
                offset += len(piece)
            return
        yield from pieces_of(self.path, offset, next_bytes)


def pieces_of(path: Path, offset: int, next_bytes: Callable[[], int]) -> Iterator[bytes]:
    """A file from a byte on, in pieces of as many bytes as ``next_bytes`` says before each."""
    with path.open("rb") as file:
        file.seek(offset)
        while data := file.read(next_bytes()):
            yield data


def sums_parcel(step: Step, path: Path) -> Parcel:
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
        sha256=SumNamed.from_bytes(Signed.from_bytes(step.reply).body).sha256.hex(),
        num_examples=0,
        num_steps=0,
        masked=step.reply,
    )
    return Parcel(header, path, seed=0)
