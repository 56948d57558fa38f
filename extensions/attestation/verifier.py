"""The verifier's two steps: issue a challenge to a certified TPM, and check the quote that answers it."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Sequence
from dataclasses import dataclass, field

from cryptography import x509

from ...errors import AttestationFailed
from ...privacy.attested_code import DIGEST_BYTES, CodeDigests, Reference, compute_qualifying_data
from .chain import read_attestation_key, read_endorsement_key, verify_chain
from .credential import make_credential
from .structures import PublicKey, parse_quote, parse_restricted_key, verify_signature

MAX_DIFFERENCES = 4  # named in one error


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
                hint="undo the change and restart the site, or ask the operator to allow the output of "
                "'foedus site attestation'",
            )
        return nearest
