"""The verifier's two steps: issue a challenge to a certified TPM, and check the quote that answers it.

The challenge is ``TPM2_MakeCredential`` in software (TPM 2.0 Library, Part 1, "Credential Protection").
"""

from __future__ import annotations

import hashlib
import hmac
import os
from collections.abc import Sequence
from dataclasses import dataclass, field

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms

from ...errors import AttestationFailed
from ...privacy.attested_code import DIGEST_BYTES, CodeDigests, Reference, compute_qualifying_data
from .chain import read_attestation_key, read_endorsement_key, verify_chain
from .structures import PublicKey, parse_quote, parse_restricted_key, verify_signature

MAX_DIFFERENCES = 4  # named in one error
try:
    from cryptography.hazmat.decrepit.ciphers.modes import CFB
except ImportError:  # older versions of cryptography
    from cryptography.hazmat.primitives.ciphers.modes import CFB


@dataclass(frozen=True, slots=True)
class Evidence:
    """A site's answer to a challenge.

    Attributes:
        quote: The ``TPMS_ATTEST``.
        signature: Its ``TPMT_SIGNATURE``.
        pcr_values: The concatenated values of the quoted PCRs.
    """

    quote: bytes
    signature: bytes
    pcr_values: bytes
    code: CodeDigests


@dataclass(frozen=True, slots=True)
class Challenge:
    """A challenge for one quote.

    Attributes:
        key: The attestation key that must sign the quote.
        pcrs: The indices of the PCRs to quote, in ascending order.
        credential: The nonce, encrypted to the endorsement key; empty if the attestation key has its own certificate.
            If it is set, the nonce must stay secret, because knowing it proves that ``key`` is in the certified TPM.
    """

    key: PublicKey
    pcrs: tuple[int, ...]
    nonce: bytes = field(repr=False)
    credential: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class Verifier:
    """A federation's trusted TPM roots and reference values. ``authority_sha256`` identifies the federation."""

    roots: Sequence[x509.Certificate]
    references: Sequence[Reference]
    authority_sha256: str

    def challenge(self, chain: Sequence[bytes], public_area: bytes, now: float) -> Challenge:
        """Return a fresh challenge for a TPM, or raise AttestationFailed if it is not trusted.

        Args:
            chain: The TPM's certificate, followed by intermediates.
            public_area: If the certificate is for the endorsement key, the attestation key's ``TPM2B_PUBLIC``.
            now: The time at which the certificates must be valid.
        """
        certificate, nonce = verify_chain(chain, self.roots, now), os.urandom(DIGEST_BYTES)
        pcrs = tuple(sorted({index for reference in self.references for index in reference.pcrs}))
        if not public_area:
            return Challenge(read_attestation_key(certificate), pcrs, nonce, b"")
        endorsement_key, restricted = read_endorsement_key(certificate), parse_restricted_key(public_area)
        return Challenge(restricted.key, pcrs, nonce, make_credential(endorsement_key, restricted.name, nonce))

    def verify(self, challenge: Challenge, key_sha256: str, evidence: Evidence) -> Reference:
        """Return the reference that the site with this enrolled key matches, or raise AttestationFailed."""
        quote, values = parse_quote(evidence.quote), evidence.pcr_values
        verify_signature(challenge.key, evidence.signature, evidence.quote)
        expected = compute_qualifying_data(challenge.nonce, self.authority_sha256, key_sha256, evidence.code)
        if quote.qualifying_data != expected:
            raise AttestationFailed("the quote was made for another challenge, federation, site or code")
        if quote.pcrs != challenge.pcrs or len(values) != DIGEST_BYTES * len(quote.pcrs):
            raise AttestationFailed(f"the quote does not cover exactly the requested PCRs {list(challenge.pcrs)}")
        if hashlib.sha256(values).digest() != quote.pcr_digest:
            raise AttestationFailed("the PCR values differ from those that the TPM has signed")
        pcrs = {index: values[i * DIGEST_BYTES :][:DIGEST_BYTES].hex() for i, index in enumerate(quote.pcrs)}
        return self._match(pcrs, evidence.code)

    def _match(self, pcrs: dict[int, str], code: CodeDigests) -> Reference:
        nearest = min(self.references, key=lambda reference: len(reference.list_differences(pcrs, code)))
        if differences := nearest.list_differences(pcrs, code):
            more = ", and more" if len(differences) > MAX_DIFFERENCES else ""
            raise AttestationFailed(
                f"the site matches no reference; unlike in {nearest.name!r}, "
                f"{', '.join(differences[:MAX_DIFFERENCES])}{more}",
                hint="undo the change and restart the site, or ask the server administrator to allow the output of "
                "'foedus site attestation'",
            )
        return nearest


def make_credential(endorsement_key: rsa.RSAPublicKey, key_name: bytes, secret: bytes) -> bytes:
    """Encrypt a secret so that a TPM reveals it only if it holds both the endorsement key and the named key.

    The endorsement key must follow the TCG's default template, with SHA-256 and AES-128. The result is a
    ``TPM2B_ID_OBJECT`` followed by a ``TPM2B_ENCRYPTED_SECRET``.
    """
    seed = os.urandom(32)
    oaep = padding.OAEP(padding.MGF1(hashes.SHA256()), hashes.SHA256(), label=b"IDENTITY\0")
    encryptor = Cipher(algorithms.AES(_derive(seed, b"STORAGE", key_name, 128)), CFB(bytes(16))).encryptor()
    encrypted = encryptor.update(_with_size(secret)) + encryptor.finalize()
    integrity = hmac.digest(_derive(seed, b"INTEGRITY", b"", 256), encrypted + key_name, "sha256")
    return _with_size(_with_size(integrity) + encrypted) + _with_size(endorsement_key.encrypt(seed, oaep))


def _derive(seed: bytes, label: bytes, context: bytes, num_bits: int) -> bytes:
    """Compute the specification's KDFa for at most 256 bits."""
    message = (1).to_bytes(4) + label + b"\0" + context + num_bits.to_bytes(4)
    return hmac.digest(seed, message, "sha256")[: num_bits // 8]


def _with_size(data: bytes) -> bytes:
    return len(data).to_bytes(2) + data
