"""X.509 certificates of a federation: its certificate authority (CA), requests, issuing and verification.

Keys are EC P-256, signatures are ECDSA with SHA-256, data is PEM bytes, and times are Unix seconds. The identity is the
certificate's only URI, ``spiffe://FEDERATION/ROLE/NAME``; the subject and common name are ignored.
"""

from __future__ import annotations

import hashlib
import ipaddress
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from ...errors import ConfigError, EnrolmentError, PeerUntrusted
from .identity import Identity

# Clients accept this name or the dialled host as proof of the server (see ``protos/server_name.py``). No other role may
# therefore get a DNS name, except a site's ``peer_name``.
SERVER_NAME: Final = "foedus.server"

BACKDATE_SECONDS: Final = 300.0  # tolerates peers whose clocks are behind
MAX_PEM_BYTES: Final = 16 * 1024
_USAGES = {
    "server": [ExtendedKeyUsageOID.SERVER_AUTH],
    "site": [ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH],  # other sites may dial it
    "operator": [ExtendedKeyUsageOID.CLIENT_AUTH],
    "anonymous": [ExtendedKeyUsageOID.CLIENT_AUTH],
}


def peer_name(site: str) -> str:
    """Return the DNS name that peers verify when they connect to a site. It can never equal ``SERVER_NAME``."""
    return f"{site}.site.foedus"


def new_key_pem() -> bytes:
    """Generate a P-256 private key as unencrypted PKCS#8. Store it with owner-only permissions."""
    return key_to_pem(ec.generate_private_key(ec.SECP256R1()))


def key_to_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Serialise a private key as unencrypted PKCS#8."""
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def new_authority(federation: str, now: float, lifetime_seconds: float) -> tuple[bytes, bytes]:
    """Create the private key and self-signed certificate of a federation's CA.

    Raises:
        ConfigError: the federation's name cannot be used.
    """
    Identity(federation, "server", "authority")
    key = ec.generate_private_key(ec.SECP256R1())
    return key_to_pem(key), self_sign(key, federation, now - BACKDATE_SECONDS, now + lifetime_seconds)


def self_sign(key: ec.EllipticCurvePrivateKey, federation: str, start: float, end: float) -> bytes:
    """Create a self-signed CA certificate that can sign only leaf certificates."""
    name = x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, federation),
            x509.NameAttribute(NameOID.COMMON_NAME, "foedus authority"),
        ]
    )
    public = key.public_key()
    builder = (
        _builder(name, name, public, start, end)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public), critical=False)
    )
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def new_request(key_pem: bytes, name: str) -> bytes:
    """Create a certificate request, which proves possession of the key. ``name`` is informational."""
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    request = x509.CertificateSigningRequestBuilder().subject_name(subject).sign(_load_key(key_pem), hashes.SHA256())
    return request.public_bytes(serialization.Encoding.PEM)


def request_key_sha256(csr_pem: bytes) -> str:
    """Return the hex SHA-256 of a request's public key (DER), which the operator verifies out of band.

    Raises:
        EnrolmentError: The request is malformed, too large, not signed by its own key, or not for a P-256 key.
    """
    return hashlib.sha256(_to_der(_load_request_key(csr_pem))).hexdigest()


def key_sha256(key_pem: bytes) -> str:
    """Return the hex SHA-256 of the public key (DER) that belongs to a private key."""
    return hashlib.sha256(_to_der(_load_key(key_pem).public_key())).hexdigest()


def sign_message(key_pem: bytes, message: bytes) -> tuple[bytes, bytes]:
    """Return the public key (DER) and its signature of a message, which must start with a label for its purpose."""
    key = _load_key(key_pem)
    return _to_der(key.public_key()), key.sign(message, ec.ECDSA(hashes.SHA256()))


def is_signature(public_der: bytes, signature: bytes, message: bytes) -> bool:
    """Return whether a result of ``sign_message`` is valid."""
    try:
        public = serialization.load_der_public_key(public_der)
        if not isinstance(public, ec.EllipticCurvePublicKey):
            return False
        public.verify(signature, message, ec.ECDSA(hashes.SHA256()))
    except (ValueError, UnsupportedAlgorithm, InvalidSignature):
        return False
    return True


def certificate_key_sha256(cert_pem: bytes) -> str:
    """Return the hex SHA-256 of a certificate's public key (DER), or "" if it is not an elliptic-curve key."""
    public = _load_certificate(cert_pem).public_key()
    return hashlib.sha256(_to_der(public)).hexdigest() if isinstance(public, ec.EllipticCurvePublicKey) else ""


def issue(
    authority_key: bytes,
    authority_cert: bytes,
    csr_pem: bytes,
    identity: Identity,
    now: float,
    lifetime_seconds: float,
    hostnames: Iterable[str] = (),
) -> bytes:
    """Issue a certificate that binds the request's key to ``identity``. The rest of the request is ignored.

    A server gets ``serverAuth`` for ``SERVER_NAME`` and ``hostnames`` (DNS names or IP addresses). Other roles get
    ``clientAuth``, and a site also gets ``serverAuth`` for its ``peer_name``. The certificate is backdated by
    ``BACKDATE_SECONDS`` and never outlives the CA.

    Raises:
        EnrolmentError: The request is invalid (see ``request_key_sha256``).
        ConfigError: ``hostnames`` is given for another role than the server, or the CA has expired.
    """
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(identity.uri)]
    hostnames = list(hostnames)
    if identity.role == "server":
        names += [_parse_host(host) for host in dict.fromkeys([SERVER_NAME, *hostnames])]
    elif hostnames:
        raise ConfigError(f"a certificate for {identity.uri} cannot carry host names")
    elif identity.role == "site":
        names.append(x509.DNSName(peer_name(identity.name)))
    public, authority = _load_request_key(csr_pem), _load_certificate(authority_cert)
    end = min(now + lifetime_seconds, authority.not_valid_after_utc.timestamp())
    if end <= now:
        raise ConfigError(
            f"the federation's certificate authority expired on {authority.not_valid_after_utc:%Y-%m-%d}",
            hint="create a new certificate authority and enrol every site again",
        )
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, _format_common_name(identity))])
    issuer_key = authority.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    builder = (
        _builder(subject, authority.subject, public, now - BACKDATE_SECONDS, end)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(_USAGES[identity.role]), critical=True)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(issuer_key),
            critical=False,
        )
    )
    return builder.sign(_load_key(authority_key), hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


def verify_issued(cert_pem: bytes, authority_cert_pem: bytes) -> bool:
    """Return whether one of the given CAs signed the certificate. The TLS handshake checks its validity period.

    The handshake also accepts the anonymous CA, whose key is public (see ``anonymous.py``). Trust a caller only if this
    function succeeds for the federation's CA alone.
    """
    try:
        certificate = _load_certificate(cert_pem)
    except ConfigError:
        return False
    for authority in x509.load_pem_x509_certificates(authority_cert_pem):
        try:
            certificate.verify_directly_issued_by(authority)
        except (InvalidSignature, ValueError, TypeError, UnsupportedAlgorithm):
            continue
        return True
    return False


def read_identity(cert_pem: bytes) -> Identity:
    """Return the identity that a certificate claims. Trust it only after ``verify_issued``.

    Raises:
        PeerUntrusted: The certificate does not contain exactly one identity.
    """
    try:
        extensions = _load_certificate(cert_pem).extensions
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        (uri,) = names.get_values_for_type(x509.UniformResourceIdentifier)
        return Identity.parse(uri)
    except (ConfigError, ValueError, x509.ExtensionNotFound, x509.DuplicateExtension) as error:
        raise PeerUntrusted(f"the certificate does not identify a foedus server, site or operator: {error}") from None


def expires(cert_pem: bytes) -> float:
    """Return the end of the certificate's validity period."""
    return _load_certificate(cert_pem).not_valid_after_utc.timestamp()


def starts(cert_pem: bytes) -> float:
    """Return the start of the certificate's validity period."""
    return _load_certificate(cert_pem).not_valid_before_utc.timestamp()


def renew_at(cert_pem: bytes) -> float:
    """Return the renewal time, two thirds of the way from issue to expiry."""
    issued = starts(cert_pem) + BACKDATE_SECONDS
    return issued + (expires(cert_pem) - issued) * 2 / 3


def fingerprint(cert_pem: bytes) -> str:
    """Return the hex SHA-256 of the certificate (DER)."""
    return _load_certificate(cert_pem).fingerprint(hashes.SHA256()).hex()


def certifies(cert_pem: bytes, key_pem: bytes) -> bool:
    """Return whether the certificate is for this private key."""
    public = _load_certificate(cert_pem).public_key()
    return isinstance(public, ec.EllipticCurvePublicKey) and _to_der(public) == _to_der(_load_key(key_pem).public_key())


def _format_common_name(identity: Identity) -> str:
    """Return a name that matches no host, because gRPC falls back to it if a certificate has no DNS name."""
    return f"{identity.role} {identity.name}"[:64]  # the limit of X.509


def _builder(
    subject: x509.Name, issuer: x509.Name, public: ec.EllipticCurvePublicKey, start: float, end: float
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime.fromtimestamp(start, UTC))
        .not_valid_after(datetime.fromtimestamp(end, UTC))
    )


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
    )


def _parse_host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        pass
    try:
        return x509.DNSName(host)
    except ValueError:
        raise ConfigError(f"{host!r:.80} is neither a host name nor an IP address") from None


def _load_key(key_pem: bytes) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_pem_private_key(key_pem, password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        raise ConfigError("this is not an unencrypted PEM private key") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey) or not isinstance(key.curve, ec.SECP256R1):
        raise ConfigError("this private key is not an EC P-256 key")
    return key


def _load_certificate(cert_pem: bytes) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(cert_pem)
    except ValueError:
        raise ConfigError("this is not a PEM certificate") from None


def _load_request_key(csr_pem: bytes) -> ec.EllipticCurvePublicKey:
    if len(csr_pem) > MAX_PEM_BYTES:
        raise EnrolmentError(f"the certificate request has {len(csr_pem)} bytes, more than {MAX_PEM_BYTES}")
    try:
        request = x509.load_pem_x509_csr(csr_pem)
        public, signed = request.public_key(), request.is_signature_valid
    except (ValueError, UnsupportedAlgorithm):
        raise EnrolmentError("this is not a PEM certificate request") from None
    if not isinstance(public, ec.EllipticCurvePublicKey) or not isinstance(public.curve, ec.SECP256R1):
        raise EnrolmentError("the certificate request's key is not an EC P-256 key")
    if not signed:
        raise EnrolmentError("the certificate request is not signed by its own key")
    return public


def _to_der(public: ec.EllipticCurvePublicKey) -> bytes:
    return public.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
