"""Access to a TPM 2.0 through the programs of tpm2-tools. Every method blocks."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives.serialization import load_der_public_key

from ....errors import AttestationFailed
from ....privacy.attested_code import DIGEST_BYTES
from ..chain import parse_certificate

COMMAND_SECONDS: Final = 100.0  # a discrete TPM can take this long to generate an RSA key
ENDORSEMENT_HANDLE: Final = "0x81010001"  # where the TCG's provisioning guidance keeps the RSA endorsement key
KEY_ATTRIBUTES: Final = "fixedtpm|fixedparent|sensitivedataorigin|userwithauth|restricted|sign|noda"

_CREDENTIAL_HEADER = bytes.fromhex("badcc0de00000001")  # the magic number and version of tpm2-tools' file format
_RESOURCE_MANAGERS = ("device:/dev/tpmrm", "tabrmd")


@dataclass(frozen=True, slots=True)
class Tpm:
    """A TPM at the address ``tcti``, and an empty private folder for the programs' files.

    Methods raise AttestationFailed if a program is missing or fails. Keys are named by a handle or a context file.
    """

    tcti: str
    folder: Path

    def read_pcrs(self, indices: Sequence[int]) -> dict[int, str]:
        """Return the SHA-256 values of some PCRs, in hex."""
        self._run("pcrread", _select(indices), "--output=pcrs")
        values = self._read("pcrs")
        if len(values) != DIGEST_BYTES * len(indices):
            raise AttestationFailed("the TPM has no SHA-256 PCR bank", hint="enable it in the firmware's settings")
        return {index: values[i * DIGEST_BYTES :][:DIGEST_BYTES].hex() for i, index in enumerate(sorted(indices))}

    def read_certificate(self, index: str) -> bytes:
        """Return the DER certificate at an index of the TPM's non-volatile memory, without its padding."""
        hint = "set attestation.certificate in site.toml to the certificate's index or file"
        self._run("nvread", index, "--output=certificate", hint=hint)
        data = self._read("certificate")
        return data[: 4 + int.from_bytes(data[2:4])] if data.startswith(b"\x30\x82") else data

    def create_attestation_key(self) -> tuple[str, bytes]:
        """Derive a restricted signing key, and return it with its ``TPM2B_PUBLIC``."""
        options = ("--key-algorithm=ecc256:ecdsa-sha256:null", f"--attributes={KEY_ATTRIBUTES}")
        self._run("createprimary", "--hierarchy=e", *options, "--key-context=ak.ctx", "--output=ak.pub")
        self._flush()
        return "ak.ctx", self._read("ak.pub")

    def load_endorsement_key(self, certificate: bytes) -> str:
        """Return the endorsement key that a certificate names. Deriving it is slow, so a stored copy is preferred."""
        certified = parse_certificate(certificate).public_key()
        with suppress(AttestationFailed, ValueError):
            self._run("readpublic", f"--object-context={ENDORSEMENT_HANDLE}", "--format=der", "--output=ek.der")
            if load_der_public_key(self._read("ek.der")) == certified:
                return ENDORSEMENT_HANDLE
        self._run("createek", "--key-algorithm=rsa", "--ek-context=ek.ctx", "--format=der", "--public=ek.der")
        self._flush()
        if load_der_public_key(self._read("ek.der")) != certified:
            raise AttestationFailed(
                "the certificate is not for this TPM's RSA endorsement key",
                hint="correct attestation.certificate in site.toml, or set attestation.key to the certified key",
            )
        return "ek.ctx"

    def activate_credential(self, key: str, endorsement_key: str, credential: bytes) -> bytes:
        """Decrypt a secret that is addressed to both keys."""
        (self.folder / "credential").write_bytes(_CREDENTIAL_HEADER + credential)
        self._run("startauthsession", "--policy-session", "--session=session.ctx")
        try:
            self._run("policysecret", "--session=session.ctx", "--object-context=e")
            self._run(
                "activatecredential",
                f"--credentialedkey-context={key}",
                f"--credentialkey-context={endorsement_key}",
                "--credentialkey-auth=session:session.ctx",
                "--credential-blob=credential",
                "--certinfo-data=secret",
            )
        finally:
            with suppress(AttestationFailed):
                self._run("flushcontext", "session.ctx")
            self._flush()
        return self._read("secret")

    def quote(self, key: str, indices: Sequence[int], qualifying_data: bytes) -> tuple[bytes, bytes, bytes]:
        """Return a quote of some PCRs, its signature and the concatenated values of the PCRs."""
        try:
            self._run(
                "quote",
                f"--key-context={key}",
                f"--pcr-list={_select(indices)}",
                f"--qualification={qualifying_data.hex()}",
                "--hash-algorithm=sha256",
                "--message=quote",
                "--signature=signature",
                "--pcr=pcrs",
                "--pcrs_format=values",
                hint="check that the TPM has a SHA-256 PCR bank, and that any attestation.key is a signing key",
            )
        finally:
            self._flush()
        return self._read("quote"), self._read("signature"), self._read("pcrs")

    def _flush(self) -> None:
        """Unload the keys that a program has left in the TPM's few slots. A resource manager does so by itself."""
        if not self.tcti.startswith(_RESOURCE_MANAGERS):
            self._run("flushcontext", "--transient-object")

    def _read(self, name: str) -> bytes:
        return (self.folder / name).read_bytes()

    def _run(self, program: str, *arguments: str, hint: str = "") -> None:
        # Without an explicit address, the programs would try every TPM of the machine.
        command = [f"tpm2_{program}", f"--tcti={self.tcti}", *arguments]
        try:
            done = subprocess.run(
                command,
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                errors="replace",
                timeout=COMMAND_SECONDS,
                check=False,
            )
        except FileNotFoundError:
            raise AttestationFailed(f"{command[0]} is not installed", hint="install tpm2-tools 5 or newer") from None
        except subprocess.TimeoutExpired:
            raise AttestationFailed(f"the TPM at {self.tcti} did not answer within {COMMAND_SECONDS:g} s") from None
        if done.returncode == 0:
            return
        if "Could not load tcti" in done.stderr:
            raise AttestationFailed(
                f"the TPM at {self.tcti} cannot be opened",
                hint="check attestation.tpm in site.toml, and that this user may use the TPM (usually the group 'tss')",
            )
        causes = re.findall(r"^ERROR: (.+)", done.stderr, re.MULTILINE) or [done.stderr.strip()]
        raise AttestationFailed(f"{command[0]} failed: {causes[0]:.300}", hint=hint)


def _select(indices: Sequence[int]) -> str:
    return f"sha256:{','.join(map(str, sorted(indices)))}"
