"""Text encodings of a secret, for tests that search output for leaks."""

from __future__ import annotations

import base64

HEAD_BYTES = 24


def forms(secret: bytes) -> list[str]:
    """Its start as Python writes bytes, in hex, in base 64, and its words as numbers."""
    head = secret[:HEAD_BYTES]
    words = [head[at : at + 8] for at in range(0, len(head) - 7, 8)]
    numbers = {int.from_bytes(word, order) for word in words for order in ("little", "big")}
    encoded = base64.b64encode(head[: len(head) // 3 * 3]).decode()
    return [repr(head)[2:-1], head.hex(), encoded, *(str(one) for one in numbers if one > 10**12)]
