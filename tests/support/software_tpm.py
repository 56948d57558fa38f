"""A software TPM on a Unix socket, and a TPM vendor that certifies its keys."""

import hashlib
import subprocess
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_der_public_key
from services import Service, find_program

ENDORSEMENT, ATTESTATION, TLS_SERVER = "2.23.133.8.1", "2.23.133.8.3", "1.3.6.1.5.5.7.3.1"
KEY_HANDLE, KEY_CERTIFICATE = "0x81000003", "0x01c101d0"
RESTRICTED = "fixedtpm|fixedparent|sensitivedataorigin|userwithauth|restricted|sign"
BOOT = {0: "firmware 1", 4: "boot loader 1", 7: "secure boot on"}


def compute_pcrs(boot=BOOT):
    """The PCR values after one measurement each, by the definition of the extend operation."""
    digests = {index: hashlib.sha256(text.encode()).digest() for index, text in boot.items()}
    return {index: hashlib.sha256(bytes(32) + digest).hexdigest() for index, digest in digests.items()}


@dataclass
class Vendor:
    """A certificate authority."""

    key: ec.EllipticCurvePrivateKey
    certificate: x509.Certificate

    @staticmethod
    def create(name="TPM Root", parent=None, *, ca=True, path_length=None, days=(-1, 30), extensions=()):
        key = ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
        issuer, signer = (parent.certificate.subject, parent.key) if parent else (subject, key)
        extensions = [x509.BasicConstraints(ca, path_length), *extensions]
        return Vendor(key, _issue(subject, key.public_key(), issuer, signer, extensions, days))

    @property
    def pem(self):
        return self.certificate.public_bytes(Encoding.PEM).decode()

    @property
    def der(self):
        return self.certificate.public_bytes(Encoding.DER)

    def certify(self, key, usage, days=(-1, 30)):
        return self.issue(key, [x509.ExtendedKeyUsage([x509.ObjectIdentifier(usage)])], days)

    def issue(self, key, extensions, days=(-1, 30)):
        """A DER certificate with an empty subject, as the TCG's profiles have."""
        extensions = [x509.BasicConstraints(False, None), *extensions]
        return _issue(x509.Name([]), key, self.certificate.subject, self.key, extensions, days).public_bytes(
            Encoding.DER
        )


def _issue(subject, key, issuer, signer, extensions, days):
    start, end = (datetime.now(UTC) + timedelta(days=offset) for offset in days)
    builder = x509.CertificateBuilder(issuer, subject, key, x509.random_serial_number(), start, end)
    for extension in extensions:
        builder = builder.add_extension(extension, critical=True)
    return builder.sign(signer, hashes.SHA256())


class SoftwareTpm(Service):
    """swtpm. Each start is a boot that measures ``boot``; keys and certificates survive it."""

    def __init__(self, boot=BOOT):
        self.program = find_program("swtpm")
        find_program("tpm2_quote")
        super().__init__()
        self.boot, self.socket = boot, self.folder / "tpm"
        self.address = f"swtpm:path={self.socket}"

    def start(self):
        self.socket.unlink(missing_ok=True)
        sockets = [f"--server=type=unixio,path={self.socket}", f"--ctrl=type=unixio,path={self.socket}.ctrl"]
        options = ["--tpm2", f"--tpmstate=dir={self.folder}", "--flags=not-need-init,startup-clear"]
        self.launch([self.program, "socket", *options, *sockets], self.socket.exists)
        self.measure(self.boot)

    def measure(self, events):
        digests = [f"{index}:sha256={hashlib.sha256(text.encode()).hexdigest()}" for index, text in events.items()]
        if digests:
            self.run("pcrextend", *digests)

    def run(self, program, *arguments):
        command = [f"tpm2_{program}", f"--tcti={self.address}", *arguments]
        done = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def provision_endorsement_key(self, vendor, *, persistent=True):
        """Store the endorsement key's certificate as a chip's vendor does, and return the site's settings."""
        self.run("createek", "-G", "rsa", "-c", "0x81010001" if persistent else "ek.ctx", "-f", "der", "-u", "key.der")
        self.run("flushcontext", "-t")
        self._store("0x01c00002", vendor.certify(self._read_key(), ENDORSEMENT))
        return {"tpm": self.address}

    def provision_attestation_key(self, vendor, algorithm="rsa2048:rsassa-sha256:null"):
        """Store a certified attestation key as a cloud provider does, and return the site's settings."""
        self.run(
            "createprimary", "-C", "e", "-G", algorithm, "-a", RESTRICTED, "-c", "ak.ctx", "-f", "der", "-o", "key.der"
        )
        self.run("evictcontrol", "-c", "ak.ctx", KEY_HANDLE)
        self.run("flushcontext", "-t")
        self._store(KEY_CERTIFICATE, vendor.certify(self._read_key(), ATTESTATION).ljust(2048, b"\0"))
        return {"tpm": self.address, "key": KEY_HANDLE, "certificate": KEY_CERTIFICATE}

    def _read_key(self):
        return load_der_public_key((self.folder / "key.der").read_bytes())

    def _store(self, index, content):
        (self.folder / "content").write_bytes(content)
        self.run("nvdefine", index, "-C", "o", "-s", str(len(content)), "-a", "ownerwrite|ownerread|authread|no_da")
        self.run("nvwrite", index, "-C", "o", "-i", "content")
