"""Anonymous client certificates, for callers that have not enrolled yet.

gRPC for Python cannot make client certificates optional, but enrolment must work on the server's only port without
disabling mutual TLS. The server therefore also accepts a well-known certificate authority (CA) whose private key is
derived from a public constant. Callers with its certificates may call only ``Enrolment.Join``.

Anyone can issue these certificates, so they prove nothing. Trust an identity only if ``certificates.verify_issued``
succeeds for the federation's own CA.
"""

from __future__ import annotations

import hashlib
from typing import Final

from cryptography.hazmat.primitives.asymmetric import ec

from .certificates import issue, key_to_pem, new_key_pem, new_request, self_sign
from .identity import Identity

_CONSTANT: Final = b"foedus/anonymous-authority/1: this key is public and proves nothing"
_P256_ORDER: Final = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551
_NAME: Final = "anonymous"
_START: Final = 1_577_836_800.0  # 2020-01-01
_END: Final = 4_102_444_800.0  # 2100-01-01
LIFETIME_SECONDS: Final = 86_400.0


def _authority_key() -> ec.EllipticCurvePrivateKey:
    number = int.from_bytes(hashlib.sha256(_CONSTANT).digest(), "big") % (_P256_ORDER - 1) + 1
    return ec.derive_private_key(number, ec.SECP256R1())


def anonymous_authority_pem() -> bytes:
    """Return the anonymous CA's certificate, which has the same key, subject and validity everywhere."""
    return self_sign(_authority_key(), _NAME, _START, _END)


def anonymous_certificate(now: float) -> tuple[bytes, bytes]:
    """Return a new key and a one-day certificate for ``spiffe://anonymous/anonymous/anonymous``."""
    key_pem = new_key_pem()
    identity = Identity(_NAME, "anonymous", _NAME)
    request = new_request(key_pem, _NAME)
    authority = anonymous_authority_pem()
    return key_pem, issue(key_to_pem(_authority_key()), authority, request, identity, now, LIFETIME_SECONDS)
