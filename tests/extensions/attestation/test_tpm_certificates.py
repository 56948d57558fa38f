"""The path from a TPM's certificate to a trusted root, and what the certificate must be for."""

import time

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from foedus.errors import AttestationFailed
from foedus.extensions.attestation.chain import read_attestation_key, read_endorsement_key, verify_chain
from software_tpm import ATTESTATION, ENDORSEMENT, TLS_SERVER, Vendor

KEY = ec.derive_private_key(7, ec.SECP256R1()).public_key()
CONSTRAINTS = x509.NameConstraints([x509.DNSName("example.org")], None)


def verify(root, *chain):
    return verify_chain(chain, [Vendor.create("Another Root").certificate, root.certificate], time.time())


def test_a_path_is_found_among_intermediates_in_any_order():
    root = Vendor.create(path_length=2)
    upper = Vendor.create("Upper", root, path_length=1)
    lower = Vendor.create("Lower", upper, path_length=0)
    leaf = verify(root, lower.certify(KEY, ATTESTATION), root.der, upper.der, lower.der)
    assert read_attestation_key(leaf) == KEY


def test_a_root_with_the_trusted_name_but_another_key_is_unknown():
    impostor = Vendor.create()
    with pytest.raises(AttestationFailed, match="'CN=TPM Root' is unknown"):
        verify(Vendor.create(), impostor.certify(KEY, ATTESTATION), impostor.der)


@pytest.mark.parametrize(
    ("of_root", "of_intermediate", "message"),
    [
        ({}, {"ca": False}, "Intermediate' is not a certificate authority"),
        ({"path_length": 0}, {}, "Root' allows at most 0 intermediate"),
        ({}, {"extensions": [CONSTRAINTS]}, "Intermediate' has the unsupported critical extension 2.5.29.30"),
        ({}, {"days": (-9, -1)}, "Intermediate.* valid only"),
        ({"days": (-9, -1)}, {}, "Root.* valid only"),
    ],
)
def test_an_issuer_must_be_entitled_and_current(of_root, of_intermediate, message):
    root = Vendor.create(**of_root)
    intermediate = Vendor.create("Intermediate", root, **of_intermediate)
    with pytest.raises(AttestationFailed, match=message):
        verify(root, intermediate.certify(KEY, ATTESTATION), intermediate.der)


@pytest.mark.parametrize("days", [(-9, -1), (1, 9)])
def test_the_tpm_certificate_must_be_current(days):
    root = Vendor.create()
    with pytest.raises(AttestationFailed, match="TPM's certificate is valid only"):
        verify(root, root.certify(KEY, ATTESTATION, days))


@pytest.mark.parametrize("usage", [ENDORSEMENT, TLS_SERVER])
def test_another_certificate_of_the_vendor_does_not_certify_an_attestation_key(usage):
    root = Vendor.create()
    leaf = verify(root, root.certify(KEY, usage))
    with pytest.raises(AttestationFailed, match="not for an attestation key"):
        read_attestation_key(leaf)
    with pytest.raises(AttestationFailed, match="not for an RSA 2048 endorsement key"):
        read_endorsement_key(leaf)


def test_without_an_extended_usage_an_endorsement_certificate_must_name_a_tpm():
    root, key = Vendor.create(), rsa.RSAPublicNumbers(65537, (1 << 2047) + 1).public_key()
    encipherment = x509.KeyUsage(False, False, True, *[False] * 6)
    manufacturer = x509.NameAttribute(x509.ObjectIdentifier("2.23.133.2.1"), "id:00001014")
    tpm = x509.SubjectAlternativeName([x509.DirectoryName(x509.Name([manufacturer]))])
    host = x509.SubjectAlternativeName([x509.DNSName("example.org")])
    assert read_endorsement_key(verify(root, root.issue(key, [encipherment, tpm]))) == key
    for extensions in ([encipherment], [encipherment, host], [tpm]):
        with pytest.raises(AttestationFailed, match="not for an RSA 2048 endorsement key"):
            read_endorsement_key(verify(root, root.issue(key, extensions)))


def test_malformed_and_oversized_chains_are_refused():
    root = Vendor.create()
    leaf = root.certify(KEY, ATTESTATION)
    damaged = [[leaf[:i] + bytes([leaf[i] ^ 0x41]) + leaf[i + 1 :]] for i in range(20, len(leaf), 3)]
    for chain in ([], [b""], [leaf[:-1]], [leaf + bytes(9000)], [leaf, *[root.der] * 5], *damaged):
        with pytest.raises(AttestationFailed):
            verify(root, *chain)
