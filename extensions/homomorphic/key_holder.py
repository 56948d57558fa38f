"""The two operations of a key holder: encrypting a trained model, and decrypting the sum of a round."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import numpy as np

from ...errors import Corrupt
from ...models.layout import Layout
from ...models.modelfile import Model
from ...plan import MIN_MASKED_SITES
from ...privacy.secrets import Secret
from .cipher import open_cipher
from .ciphertexts import NUM_SLOTS, pack_ciphertext
from .encoding import count_ciphertexts, decode_mean, encode_model
from .files import EncryptedHeader, read_ciphertexts, read_tags
from .tags import Projection


def encrypt_model(
    key: Secret, site_id: bytes, round: int, initial: Model, initial_sha256: str, trained: Model, weight: int
) -> Iterator[bytes]:
    """Yield a site's upload. Raises like ``encode_model`` and ``open_cipher``."""
    words = encode_model(initial, trained, weight)
    projection = Projection(key, _describe_round(round, initial_sha256, initial.layout))
    with open_cipher(key) as cipher:
        for block in words.reshape(-1, NUM_SLOTS):
            residues = cipher.encrypt(block)
            projection.update(residues)
            yield pack_ciphertext(residues)
    yield projection.make_tag(site_id)


def decrypt_model(key: Secret, path: Path, header: EncryptedHeader, initial: Model) -> Model:
    """Return the model in an encrypted file, given its header and the initial model that this names.

    Raises:
        Corrupt: The file is not the sum of three or more sites' uploads for one round. Nothing was decrypted.
        ConfigError: TenSEAL is missing.
    """
    if header.num_ciphertexts != (expected := count_ciphertexts(initial.layout)):
        raise Corrupt(f"the encrypted model has {header.num_ciphertexts} ciphertexts, expected {expected}")
    if header.num_sites < MIN_MASKED_SITES:
        raise Corrupt(f"the encrypted model sums {header.num_sites} updates, expected at least {MIN_MASKED_SITES}")
    projection = Projection(key, _describe_round(header.round, header.initial_sha256, initial.layout))
    offset = len(header.to_bytes())
    for residues in read_ciphertexts(path, offset, expected):
        projection.update(residues)
    if not projection.is_sum_of(read_tags(path, header.num_sites)):
        raise Corrupt(
            f"the encrypted model is not the sum of the sites' uploads for round {header.round}, so it was not "
            "decrypted: the server has changed it, or a site has sent an invalid upload"
        )
    words = np.empty((expected, NUM_SLOTS), np.int64)
    with open_cipher(key) as cipher:
        for index, residues in enumerate(read_ciphertexts(path, offset, expected)):
            words[index] = cipher.decrypt(residues)
    return decode_mean(initial, words.reshape(-1))


def _describe_round(round: int, initial_sha256: str, layout: Layout) -> bytes:
    return f"{round} {initial_sha256} {layout.digest}".encode()
