"""Validation of a TPM's certificate against the operator's trusted roots.

The path validator of ``cryptography`` 42 enforces the rules for TLS servers, which TPM certificates do not follow.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final, TypeVar

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa

from ...errors import AttestationFailed
from .encoding import read_signed_bytes, repair_certificate
from .structures import PublicKey

E = TypeVar("E", bound=x509.ExtensionType)

MAX_CERTIFICATES: Final = 5
MAX_CERTIFICATE_BYTES: Final = 8192
ENDORSEMENT_USAGE: Final = x509.ObjectIdentifier("2.23.133.8.1")  # tcg-kp-EKCertificate
ATTESTATION_USAGE: Final = x509.ObjectIdentifier("2.23.133.8.3")  # tcg-kp-AIKCertificate
TPM_MANUFACTURER: Final = x509.ObjectIdentifier("2.23.133.2.1")  # tcg-at-tpmManufacturer
GOOGLE_INSTANCE: Final = x509.ObjectIdentifier("1.3.6.1.4.1.11129.2.1.21")  # the virtual machine of a Google vTPM

_UNREADABLE = (
    ValueError,
    KeyError,
    TypeError,
    UnsupportedAlgorithm,
    x509.InvalidVersion,
    x509.DuplicateExtension,
    x509.UnsupportedGeneralNameType,
)
# An issuer with any other critical extension, such as name constraints, has limits that are not checked here.
_UNDERSTOOD = (x509.BasicConstraints, x509.KeyUsage, x509.ExtendedKeyUsage, x509.CertificatePolicies)


def verify_chain(chain: Sequence[bytes], roots: Sequence[x509.Certificate], now: float) -> x509.Certificate:
    """Return the first of some DER certificates, if it leads to one of the roots through the others.

    Raises:
        AttestationFailed: A certificate is malformed or not valid at ``now``, or there is no such path.
    """
    if not 1 <= len(chain) <= MAX_CERTIFICATES:
        raise AttestationFailed(f"the site sent {len(chain)} TPM certificates, expected 1 to {MAX_CERTIFICATES}")
    leaf, *intermediates = map(parse_certificate, chain)
    originals = dict(zip([leaf, *intermediates], chain, strict=True))
    moment, current, depth = datetime.fromtimestamp(now, UTC), leaf, 0
    while True:
        signers = [one for one in (*roots, *intermediates) if _has_issued(one, current, originals[current])]
        if not signers:
            raise AttestationFailed(
                f"the TPM's certificate does not lead to a trusted root: the issuer {_name(current.issuer)} is unknown",
                hint="ask the server administrator to add the TPM vendor's root to attestation.roots in server.toml; "
                "name any intermediate certificates in attestation.intermediates in site.toml",
            )
        issuers = [one for one in signers if not _find_flaw(one, current, depth)]
        if not issuers:
            raise AttestationFailed(
                f"the TPM's certificate does not lead to a trusted root: the issuer {_name(current.issuer)} "
                f"{_find_flaw(signers[0], current, depth)}",
                hint="get other certificates from the TPM's vendor, or ask the server administrator to exempt the site",
            )
        issuer = next((one for one in issuers if _is_current(one, moment)), issuers[0])
        for one in (current, issuer):
            if not _is_current(one, moment):
                subject = "the TPM's certificate" if one is leaf else f"the certificate of {_name(one.subject)}"
                raise AttestationFailed(
                    f"{subject} is valid only from {one.not_valid_before_utc:%F} to {one.not_valid_after_utc:%F}",
                    hint="get a current certificate from the TPM's vendor",
                )
        if issuer in roots:
            return leaf
        intermediates.remove(issuer)
        current, depth = issuer, depth + 1


def parse_certificate(der: bytes) -> x509.Certificate:
    """Parse a certificate, or a repaired copy if it is not strict DER. Otherwise raise AttestationFailed."""
    if len(der) > MAX_CERTIFICATE_BYTES:
        raise AttestationFailed(f"a TPM certificate has {len(der)} bytes, expected at most {MAX_CERTIFICATE_BYTES}")
    with suppress(*_UNREADABLE):
        return _parse_strictly(der)
    try:
        return _parse_strictly(repair_certificate(der))
    except _UNREADABLE as error:
        raise AttestationFailed(f"a TPM certificate is malformed: {error!s:.200}") from None


def _parse_strictly(der: bytes) -> x509.Certificate:
    """Parse a certificate, including the fields that ``cryptography`` reads lazily."""
    certificate = x509.load_der_x509_certificate(der)
    _ = certificate.subject, certificate.issuer, certificate.extensions, certificate.public_key()
    _ = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    return certificate


def read_attestation_key(certificate: x509.Certificate) -> PublicKey:
    """Return a certificate's key, or raise AttestationFailed unless its issuer vouches that it is restricted."""
    key = certificate.public_key()
    if ATTESTATION_USAGE not in (_find(certificate, x509.ExtendedKeyUsage) or ()) or _is_authority(certificate):
        raise AttestationFailed(
            f"the certificate is not for an attestation key: it lacks the usage {ATTESTATION_USAGE.dotted_string}",
            hint="to use the TPM's endorsement key, remove attestation.key from site.toml",
        )
    if not isinstance(key, PublicKey) or key.key_size < (256 if isinstance(key, ec.EllipticCurvePublicKey) else 2048):
        raise AttestationFailed("the attestation key is neither RSA of 2048 bits or more, nor ECDSA of 256 or more")
    return key


def read_endorsement_key(certificate: x509.Certificate) -> rsa.RSAPublicKey:
    """Return a certificate's key, or raise AttestationFailed unless it is an RSA 2048 endorsement key."""
    key = certificate.public_key()
    purposes, usage = _find(certificate, x509.ExtendedKeyUsage), _find(certificate, x509.KeyUsage)
    if purposes:
        is_endorsement = ENDORSEMENT_USAGE in purposes
    else:
        # The TCG's profile makes the extended usage optional. The key usage alone would also fit a software key
        # that the vendor has certified for another purpose, so the certificate must name a TPM.
        is_endorsement = bool(usage and usage.key_encipherment) and _names_tpm(certificate)
    if (
        not is_endorsement
        or _is_authority(certificate)
        or not isinstance(key, rsa.RSAPublicKey)
        or key.key_size != 2048
    ):
        raise AttestationFailed(
            "the TPM's certificate is not for an RSA 2048 endorsement key",
            hint="if it is for an attestation key, set attestation.key in site.toml to that key's handle",
        )
    return key


def _has_issued(issuer: x509.Certificate, certificate: x509.Certificate, original: bytes) -> bool:
    try:
        signed = read_signed_bytes(original)
        if signed == certificate.tbs_certificate_bytes:
            certificate.verify_directly_issued_by(issuer)
        else:
            _verify_repaired(issuer, certificate, signed)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def _verify_repaired(issuer: x509.Certificate, certificate: x509.Certificate, signed: bytes) -> None:
    """Make the checks of ``verify_directly_issued_by`` on the bytes that the issuer signed."""
    if certificate.issuer != issuer.subject:
        raise ValueError("the certificate names another issuer")
    key, scheme = issuer.public_key(), certificate.signature_algorithm_parameters
    digest = certificate.signature_hash_algorithm
    if digest is None:
        raise UnsupportedAlgorithm("the signature is neither RSA nor ECDSA")
    if isinstance(key, rsa.RSAPublicKey) and isinstance(scheme, padding.PKCS1v15 | padding.PSS):
        key.verify(certificate.signature, signed, scheme, digest)
    elif isinstance(key, ec.EllipticCurvePublicKey) and isinstance(scheme, ec.ECDSA):
        key.verify(certificate.signature, signed, scheme)
    else:
        raise UnsupportedAlgorithm("the signature algorithm does not match the issuer's key")


def _find_flaw(issuer: x509.Certificate, certificate: x509.Certificate, num_intermediates: int) -> str:
    """Return why an issuer's signature on a certificate does not count, or ""."""
    constraints, usage = _find(issuer, x509.BasicConstraints), _find(issuer, x509.KeyUsage)
    if constraints is None or not constraints.ca or (usage is not None and not usage.key_cert_sign):
        return "is not a certificate authority"
    if constraints.path_length is not None and constraints.path_length < num_intermediates:
        return f"allows at most {constraints.path_length} intermediate certificates"
    for extension in issuer.extensions:
        if extension.critical and not isinstance(extension.value, _UNDERSTOOD):
            return f"has the unsupported critical extension {extension.oid.dotted_string:.60}"
    if isinstance(certificate.signature_hash_algorithm, hashes.MD5 | hashes.SHA1):
        return "has signed with SHA-1 or MD5"
    return ""


def _names_tpm(certificate: x509.Certificate) -> bool:
    if any(extension.oid == GOOGLE_INSTANCE for extension in certificate.extensions):
        return True
    alternatives = _find(certificate, x509.SubjectAlternativeName)
    names = alternatives.get_values_for_type(x509.DirectoryName) if alternatives else []
    return any(name.get_attributes_for_oid(TPM_MANUFACTURER) for name in names)


def _is_current(certificate: x509.Certificate, moment: datetime) -> bool:
    return certificate.not_valid_before_utc <= moment <= certificate.not_valid_after_utc


def _is_authority(certificate: x509.Certificate) -> bool:
    constraints = _find(certificate, x509.BasicConstraints)
    return constraints is not None and constraints.ca


def _find(certificate: x509.Certificate, kind: type[E]) -> E | None:
    try:
        return certificate.extensions.get_extension_for_class(kind).value
    except x509.ExtensionNotFound:
        return None


def _name(name: x509.Name) -> str:
    return f"{name.rfc4514_string()!r:.120}"
