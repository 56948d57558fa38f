"""Force encrypted shares and share sums of any size out of band when ``FOEDUS_TESTS_SHORT_MESSAGES`` is set."""

import os

from foedus.extensions.frozen_modes.protocol import share_sizes as share_terms
from foedus.privacy.secagg.crypto import stream_encryption as sealed

VARIABLE = "FOEDUS_TESTS_SHORT_MESSAGES"


def shorten() -> None:
    """To be called before anything is said. Boxes are then sealed in chunks of eight elements."""
    if os.environ.get(VARIABLE):
        share_terms.MESSAGE_BYTES, sealed.CHUNK_BYTES = 0, 64
