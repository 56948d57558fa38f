"""Certificates in the forms of real vendors, encoded here byte by byte and signed with new keys."""

import shutil
import ssl
import subprocess
import time

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from foedus.errors import AttestationFailed
from foedus.extensions.attestation.chain import (
    parse_certificate,
    read_attestation_key,
    read_endorsement_key,
    verify_chain,
)
from foedus.extensions.attestation.encoding import repair_certificate, split_certificates
from foedus.server.config import AttestationSettings

ROOT_KEY, ISSUER_KEY = rsa.generate_private_key(65537, 2048), ec.derive_private_key(7, ec.SECP256R1())
KEY = rsa.RSAPublicNumbers(65537, (1 << 2047) + 1).public_key()
TRUE, FALSE = b"\1\1\xff", b"\1\1\0"


def tag(number, *parts):
    content = b"".join(parts)
    length = len(content).to_bytes(1 + (len(content) > 255))
    return bytes([number]) + bytes([0x80 + len(length)]) * (len(content) > 127) + length + content


def sequence(*parts):
    return tag(0x30, *parts)


def oid(text):
    return tag(6, bytes.fromhex(text))


def unsorted_name(text, kind="550403"):
    return sequence(tag(0x31, sequence(oid(kind), tag(0x13, text)), sequence(oid("550406"), tag(0x13, b"TW"))))


def extension(identifier, value, critical=b""):
    return sequence(oid(identifier), critical, tag(4, value))


def issue(subject, key, issuer, signer, extensions, serial=b"\1", until=b"491231000000Z", named=None):
    algorithm, scheme = sequence(oid("2a8648ce3d040302")), [ec.ECDSA(hashes.SHA256())]
    if signer is ROOT_KEY:
        algorithm, scheme = sequence(oid("2a864886f70d01010b"), tag(5)), [padding.PKCS1v15(), hashes.SHA256()]
    validity = sequence(tag(0x17, b"200101000000Z"), tag(0x17, until))
    public = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    fields = tag(2, serial), named or algorithm, unsorted_name(issuer), validity, unsorted_name(subject), public
    body = sequence(tag(0xA0, tag(2, b"\2")), *fields, tag(0xA3, sequence(*extensions)))
    return sequence(body, algorithm, tag(3, b"\0", signer.sign(body, *scheme)))


def issue_leaf(*extensions, issuer=b"Issuer", **options):
    return issue(b"Chip", KEY, issuer, ISSUER_KEY, extensions, **options)


def issue_intermediate(*extensions):
    return issue(b"Issuer", ISSUER_KEY.public_key(), b"Root", ROOT_KEY, extensions)


AUTHORITY, END_ENTITY = (extension("551d13", sequence(flag), TRUE) for flag in (TRUE, FALSE))
ENCIPHERMENT, SIGNATURE = (extension("551d0f", tag(3, bits), TRUE) for bits in (b"\5\x20", b"\7\x80"))
ENDORSEMENT = extension("551d25", sequence(oid("6781050801")), FALSE)
MANUFACTURER = extension("551d11", sequence(tag(0xA4, unsorted_name(b"id:4E544300", "6781050201"))), TRUE)
INSTANCE = extension("2b06010401d679020115", sequence())
ROOT, INTERMEDIATE = (
    issue(b"Root", ROOT_KEY.public_key(), b"Root", ROOT_KEY, [AUTHORITY]),
    issue_intermediate(AUTHORITY),
)
LEAVES = {
    "unsorted alternative name": issue_leaf(ENCIPHERMENT, MANUFACTURER),
    "explicit defaults": issue_leaf(END_ENTITY, ENDORSEMENT),
    "virtual machine": issue_leaf(ENCIPHERMENT, INSTANCE),
}


def verify(leaf, intermediate=INTERMEDIATE):
    roots = AttestationSettings(required=False, roots=ssl.DER_cert_to_PEM_cert(ROOT)).parse_roots()
    return verify_chain([leaf, intermediate], roots, time.time())


@pytest.mark.parametrize("form", LEAVES)
def test_a_chain_that_openssl_accepts_is_accepted(form, tmp_path):
    with pytest.raises(ValueError, match="asn1"):
        x509.load_der_x509_certificate(LEAVES[form])
    assert read_endorsement_key(verify(LEAVES[form])) == KEY
    if shutil.which("openssl") is None:
        pytest.skip("openssl is not installed")
    if not subprocess.check_output(["openssl", "version"]).startswith(b"OpenSSL"):
        pytest.skip("openssl is another implementation, such as the LibreSSL of macOS")
    (tmp_path / "issuers").write_text("".join(map(ssl.DER_cert_to_PEM_cert, [ROOT, INTERMEDIATE])))
    (tmp_path / "leaf").write_text(ssl.DER_cert_to_PEM_cert(LEAVES[form]))
    subprocess.run(["openssl", "verify", "-trusted", "issuers", "leaf"], cwd=tmp_path, check=True)


def test_a_serial_number_may_be_padded():
    assert verify(issue_leaf(ENDORSEMENT, serial=b"\0\0\0\x86")).serial_number == 0x86


def test_files_keep_the_signed_bytes_and_lose_their_padding():
    padded = ROOT + b"\xff" * 40
    text = "# vendor\n" + "".join(map(ssl.DER_cert_to_PEM_cert, [padded, INTERMEDIATE]))
    assert split_certificates(text.replace("\n", "\r\n").encode()) == [ROOT, INTERMEDIATE]
    assert split_certificates(padded) == [ROOT]


@pytest.mark.filterwarnings("ignore")
def test_every_byte_of_a_repaired_certificate_is_authenticated():
    chain = [issue_leaf(END_ENTITY, ENDORSEMENT, MANUFACTURER), INTERMEDIATE]
    for place, original in enumerate(chain):
        damaged = [original[:i] + bytes([original[i] ^ 0x41]) + original[i + 1 :] for i in range(len(original))]
        for certificate in (*damaged, repair_certificate(original), original + b"\0\0"):
            with pytest.raises(AttestationFailed):
                verify(*chain[:place], certificate, *chain[place + 1 :])


@pytest.mark.parametrize(
    ("of_leaf", "of_intermediate", "message"),
    [
        ({"issuer": b"Other"}, [AUTHORITY], "is unknown"),
        ({"named": sequence(oid("2a8648ce3d040303"))}, [AUTHORITY], "is unknown|malformed"),
        ({"until": b"210101000000Z"}, [AUTHORITY], "valid only"),
        ({}, [END_ENTITY], "not a certificate authority"),
        ({}, [END_ENTITY, AUTHORITY], "malformed"),
        ({}, [extension("551d13", sequence(FALSE, TRUE))], "malformed"),
        ({}, [AUTHORITY, extension("2a03", b"", TRUE)], "unsupported critical extension"),
    ],
)
def test_a_repaired_chain_gets_the_same_checks(of_leaf, of_intermediate, message):
    with pytest.raises(AttestationFailed, match=message):
        verify(issue_leaf(ENDORSEMENT, **of_leaf), issue_intermediate(*of_intermediate))


def test_other_keys_of_a_virtual_machine_are_refused():
    tls_server = extension("551d25", sequence(oid("2b06010505070301")))
    for extensions in ([], [SIGNATURE], [ENCIPHERMENT, AUTHORITY], [ENCIPHERMENT, tls_server]):
        for read_key in (read_endorsement_key, read_attestation_key):
            with pytest.raises(AttestationFailed, match="not for an"):
                read_key(verify(issue_leaf(INSTANCE, *extensions)))


def test_deep_nesting_is_refused():
    nested = b""
    for _ in range(1500):
        nested = sequence(nested)
    with pytest.raises(AttestationFailed, match="levels"):
        parse_certificate(sequence(nested, tag(5), tag(5)))
