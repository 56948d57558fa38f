"""The claims that a quote binds, and the operator's reference values for them."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Final

from pydantic import Field

from ..core.configuration import Settings
from ..plan import Name

TOKEN_KEY: Final = "foedus-attestation"  # noqa: S105  (the name of the gRPC metadata that carries a token)
DIGEST_BYTES: Final = 32
LAST_BOOT_PCR: Final = 15  # the later ones can be reset without a reboot

Digest = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]


@dataclass(frozen=True, slots=True)
class CodeDigests:
    """The digests of the code that ``site.toml`` names: each task's, and that of ``[records]`` or ""."""

    tasks: Mapping[str, str]
    records: str = ""


class Reference(Settings):
    """One allowed combination of boot measurements and code, as 'foedus site attestation' prints it.

    Attributes:
        name: A label, which the server's users see for the sites that match.
        pcrs: The SHA-256 value of each platform configuration register (PCR) to check, by index from 0 to 15.
        tasks: The code digest of each allowed task, by name. A site may have fewer tasks, but no others.
        records: The code digest of the allowed ``[records]`` function, if any.
    """

    name: Name
    pcrs: Annotated[dict[Annotated[int, Field(ge=0, le=LAST_BOOT_PCR)], Digest], Field(min_length=1)]
    tasks: dict[Name, Digest] = Field(default_factory=dict)
    records: Digest | None = None

    def list_differences(self, pcrs: Mapping[int, str], code: CodeDigests) -> list[str]:
        """Describe each measurement that this reference does not allow."""
        found = [f"PCR {index} is {pcrs[index][:12]}…" for index, value in self.pcrs.items() if pcrs[index] != value]
        for task, digest in sorted(code.tasks.items()):
            if task not in self.tasks:
                found.append(f"task {task} is not listed")
            elif digest != self.tasks[task]:
                found.append(f"the code of task {task} is {digest[:12]}…")
        if code.records and code.records != self.records:
            found.append(f"the code of [records] is {code.records[:12]}…")
        return found


def compute_qualifying_data(nonce: bytes, authority_sha256: str, key_sha256: str, code: CodeDigests) -> bytes:
    """Return the digest that ties a quote to a challenge, a federation, a site's enrolled key and its code.

    The fingerprint of the federation's root certificate keeps an impostor of the server from relaying a challenge.
    """
    fields = [nonce.hex(), authority_sha256, key_sha256, sorted(code.tasks.items()), code.records]
    return hashlib.sha256(b"foedus/attestation/v1\0" + json.dumps(fields, separators=(",", ":")).encode()).digest()
