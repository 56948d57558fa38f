"""Shares whose boxes and sums travel apart from messages, however few values there are, if the environment says so."""

import os

from foedus.privacy.secagg.crypto import stream_encryption as sealed
from foedus.privacy.secagg.protocol import share_sizes as share_terms

VARIABLE = "FOEDUS_TESTS_SHORT_MESSAGES"


def shorten() -> None:
    """To be called before anything is said. Boxes are then sealed in chunks of eight elements."""
    if os.environ.get(VARIABLE):
        share_terms.MESSAGE_BYTES, sealed.CHUNK_BYTES = 0, 64
