"""BFV encryption and decryption by Microsoft SEAL, through TenSEAL's bindings.

The bindings exchange ciphertexts and keys only as files in SEAL's format. This module converts them to and from arrays.
"""

from __future__ import annotations

import hashlib
import struct
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt

from ...core.extras import can_encrypt
from ...errors import ConfigError
from ...privacy.secrets import Secret
from .ciphertexts import KEY_PRIME, NUM_SLOTS, PLAIN_MODULUS, PRIMES, SHAPE, Residues

_HEADER: Final = struct.Struct("<5sB2sQ")  # magic number and version, compression, reserved, size
_UNCOMPRESSED: Final = 0
_RESIDUES_BYTES: Final = 8 * int(np.prod(SHAPE))


def require_installed() -> None:
    """Raise ConfigError unless this machine can encrypt and decrypt."""
    if not can_encrypt():
        raise ConfigError('protection "homomorphic" needs TenSEAL', hint="install foedus with the extra [homomorphic]")


def derive_secret_polynomial(key: Secret) -> npt.NDArray[np.int64]:
    """Expand a run's key to BFV's secret, whose coefficients are uniform in {-1, 0, 1}."""
    stream = hashlib.shake_256(b"foedus/homomorphic/v1/secret\0" + key.reveal_bytes()).digest(2 * NUM_SLOTS)
    draws = np.frombuffer(stream, np.uint8).astype(np.int64)
    return draws[draws < 255][:NUM_SLOTS] % 3 - 1


class Cipher:
    """Symmetric BFV under one key, for one thread. Use ``open_cipher``."""

    def __init__(self, key: Secret, scratch: Path) -> None:
        import zstandard
        from tenseal import sealapi

        self._seal, self._path, self._zstd = sealapi, scratch, zstandard.ZstdDecompressor()
        parameters = sealapi.EncryptionParameters(sealapi.SCHEME_TYPE.BFV)
        parameters.set_poly_modulus_degree(NUM_SLOTS)
        parameters.set_coeff_modulus([sealapi.Modulus(prime) for prime in (*PRIMES, KEY_PRIME)])
        parameters.set_plain_modulus(PLAIN_MODULUS)
        self._context = sealapi.SEALContext(parameters, True, sealapi.SEC_LEVEL_TYPE.TC128)
        self._encoder = sealapi.BatchEncoder(self._context)  # refuses parameters below that security level
        secret = self._load_secret(key)
        self._encryptor = sealapi.Encryptor(self._context, secret)
        self._decryptor = sealapi.Decryptor(self._context, secret)
        self._prefix = self._encrypt_to_bytes(np.zeros(NUM_SLOTS, np.int64))[:-_RESIDUES_BYTES]

    def encrypt(self, words_N: npt.NDArray[np.int64]) -> Residues:
        """Encrypt ``NUM_SLOTS`` integers below half of ``PLAIN_MODULUS`` in magnitude, with fresh randomness."""
        return np.frombuffer(self._encrypt_to_bytes(words_N)[-_RESIDUES_BYTES:], "<i8").reshape(SHAPE)

    def decrypt(self, residues_PQN: Residues) -> npt.NDArray[np.int64]:
        """Decrypt a ciphertext. The caller must have authenticated it: a crafted one decrypts to the key."""
        self._path.write_bytes(self._prefix + residues_PQN.astype("<i8").tobytes())
        ciphertext, plaintext = self._seal.Ciphertext(), self._seal.Plaintext()
        ciphertext.load(self._context, str(self._path))
        self._decryptor.decrypt(ciphertext, plaintext)
        return np.array(self._encoder.decode_int64(plaintext), np.int64)

    def _encrypt_to_bytes(self, words_N: npt.NDArray[np.int64]) -> bytes:
        """Return a new ciphertext in SEAL's uncompressed format, which ends with the residues."""
        plaintext, ciphertext = self._seal.Plaintext(), self._seal.Ciphertext()
        self._encoder.encode(words_N.tolist(), plaintext)
        self._encryptor.encrypt_symmetric(plaintext, ciphertext)
        ciphertext.save(str(self._path))
        saved = self._path.read_bytes()
        start, compression, reserved, _ = _HEADER.unpack_from(saved)
        body = saved[_HEADER.size :]
        if compression != _UNCOMPRESSED:
            body = self._zstd.decompressobj().decompress(body)
        return _HEADER.pack(start, _UNCOMPRESSED, reserved, _HEADER.size + len(body)) + body

    def _load_secret(self, key: Secret) -> object:
        """SEAL's own key generation depends on the C++ library, so it could not rebuild a key on another machine."""
        coefficients = derive_secret_polynomial(key) % PLAIN_MODULUS
        terms = [f"{value:X}x^{power}" for power, value in enumerate(coefficients.tolist()) if value]
        polynomial = self._seal.Plaintext(" + ".join(reversed(terms)))
        self._seal.Evaluator(self._context).transform_to_ntt_inplace(polynomial, self._context.key_parms_id())
        polynomial.save(str(self._path))
        secret = self._seal.SecretKey()
        secret.load(self._context, str(self._path))
        self._path.unlink()
        return secret


@contextmanager
def open_cipher(key: Secret) -> Iterator[Cipher]:
    """Yield the cipher of a run's key. Raise ConfigError if TenSEAL is missing."""
    require_installed()
    with tempfile.TemporaryDirectory(prefix="foedus-") as folder:  # readable by its owner alone
        yield Cipher(key, Path(folder) / "exchange")
