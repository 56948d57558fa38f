"""Invitations: one line of text with everything that a site needs to enrol.

An invitation carries the whole CA certificate, so the site authenticates the server from the first handshake.
The JSON has the key "address" once for each address, and the last is the main one.
"""

from __future__ import annotations

import base64
import binascii
import json
import os
import quopri
import re
import zlib
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from ..core.inputs import read_text
from ..errors import ConfigError
from .address import MAX_ADDRESSES, get_host_and_port

PREFIX: Final = "foedus1."
MAX_TEXT_LENGTH: Final = 8 * 1024
MAX_JSON_BYTES: Final = 32 * 1024  # after decompression
MAX_EXPIRY: Final = 1e11  # upper bound on the expiry time, in Unix seconds
_ROSTER_KEY: Final = re.compile("([0-9a-f]{64})?")
_MAX_CANDIDATES: Final = 100  # occurrences of ``PREFIX`` to try in one text
_HINT = "copy the whole line that 'foedus server invite' printed, or ask the federation administrator for a new one"


@dataclass(frozen=True, slots=True)
class Invitation:
    """A one-time permission to enrol.

    Attributes:
        address: The server's ``host:port``.
        name: The only name that the secret can enrol.
        role: "site" or "operator".
        authority_pem: The federation's CA certificate.
        secret: The one-time token, which is never printed.
        expires: The expiry time in Unix seconds.
        roster_key: The operator's 32-byte Ed25519 public key, which verifies the list of the sites' signing keys (the
            roster), or empty. The operator's machine adds it, never the server.
        other_addresses: The ``host:port`` of each standby.
    """

    address: str
    name: str
    role: str
    authority_pem: bytes
    secret: str = field(repr=False)
    expires: float
    roster_key: bytes = b""
    other_addresses: tuple[str, ...] = ()

    def encode(self) -> str:
        """Encode the invitation as one line without spaces."""
        values = {
            "address": self.address,
            "name": self.name,
            "role": self.role,
            "authority": self.authority_pem.decode("ascii"),
            "secret": self.secret,
            "expires": self.expires,
            **({"roster_key": self.roster_key.hex()} if self.roster_key else {}),
        }
        pairs = [*(("address", other) for other in self.other_addresses), *values.items()]
        content = ",".join(f"{json.dumps(key)}:{json.dumps(value)}" for key, value in pairs)
        packed = zlib.compress(f"{{{content}}}".encode(), 9)
        return PREFIX + base64.urlsafe_b64encode(packed).rstrip(b"=").decode()

    @staticmethod
    def decode(text: str) -> Invitation:
        """Parse the output of ``encode``.

        Raises:
            ConfigError: The text is not an invitation, is damaged or exceeds ``MAX_TEXT_LENGTH``.
        """
        text = text.strip()
        if len(text) > MAX_TEXT_LENGTH:
            raise ConfigError(f"an invitation has at most {MAX_TEXT_LENGTH} characters, this has {len(text)}")
        if not text.startswith(PREFIX):
            raise ConfigError(f"this is not an invitation: it does not start with {PREFIX!r}", hint=_HINT)
        values = _unpack(text.removeprefix(PREFIX))
        for address in values["addresses"]:
            get_host_and_port(address)
        if values["role"] not in ("site", "operator"):
            raise ConfigError(f"the invitation is for the unknown role {values['role']!r:.80}", hint=_HINT)
        return Invitation(
            values["address"],
            values["name"],
            values["role"],
            values["authority"].encode("ascii"),
            values["secret"],
            values["expires"],
            bytes.fromhex(values["roster_key"]),
            values["addresses"][:-1],
        )


def read_invitation(argument: str) -> Invitation:
    """Read the invitation in a command's argument, or in the file that the argument names.

    Raises:
        ConfigError: the file cannot be read, or there is not exactly one intact invitation.
    """
    if not os.path.exists(argument):  # noqa: PTH110  (Path.exists raises for a name that is too long)
        if PREFIX in argument and not re.search(r"foedus1\.\w{1,3}$", argument):
            return find_invitation(argument, "the argument")
        if re.search(r"[\w-]{70}", argument):  # part of an invitation: keep its secret out of the message
            raise ConfigError(f"this is not an invitation: it does not start with {PREFIX!r}", hint=_HINT)
    return find_invitation(read_text(Path(argument), lossy=True), argument)


def find_invitation(text: str, source: str) -> Invitation:
    """Find the invitation in a message, where it may be wrapped, quoted or surrounded by other text.

    Raises:
        ConfigError: there is not exactly one intact invitation.
    """
    found = set()
    for message in (text, quopri.decodestring(text.encode("ascii", "ignore")).decode("ascii", "ignore")):
        for rest in re.sub(r"</?\w+([\s/][^<>]*)?>|&\w+;", "", message).split(PREFIX)[1 : _MAX_CANDIDATES + 1]:
            with suppress(zlib.error):
                found.add(Invitation.decode(PREFIX + _extract_payload(rest)))
    if len(found) > 1:
        raise ConfigError(f"{source} holds {len(found)} different invitations", hint="keep only the one for this site")
    if found:
        return found.pop()
    if PREFIX in text:
        raise ConfigError("the invitation is damaged", hint=_HINT)
    raise ConfigError(f"{source} holds no invitation: nothing in it starts with {PREFIX!r}", hint=_HINT)


def _extract_payload(text: str) -> str:
    """Return the base64 payload at the start of the text. Its zlib stream has a checksum and marks its own end."""
    digits = re.sub(r"[^A-Za-z0-9_-]", "", text)[:MAX_TEXT_LENGTH]
    packed = base64.urlsafe_b64decode(digits + "A" * (-len(digits) % 4))
    inflater = zlib.decompressobj()
    inflater.decompress(packed, MAX_JSON_BYTES)
    if not inflater.eof:
        raise zlib.error("the stream is incomplete")
    return base64.urlsafe_b64encode(packed.removesuffix(inflater.unused_data)).rstrip(b"=").decode()


def _unpack(text: str) -> dict[str, Any]:
    damaged = ConfigError("the invitation is damaged", hint=_HINT)
    try:
        packed = base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
        inflater = zlib.decompressobj()
        content = inflater.decompress(packed, MAX_JSON_BYTES)
        values, pairs = json.loads(content), json.loads(content, object_pairs_hook=list)
    except (ValueError, binascii.Error, zlib.error, RecursionError):
        raise damaged from None
    if not inflater.eof or inflater.unused_data or not isinstance(values, dict):
        raise damaged
    texts = ("address", "name", "role", "authority", "secret")
    values.setdefault("roster_key", "")
    if set(values) != {*texts, "expires", "roster_key"}:
        raise damaged
    if not isinstance(values["roster_key"], str) or not _ROSTER_KEY.fullmatch(values["roster_key"]):
        raise damaged
    if not all(isinstance(values[key], str) and values[key].isascii() for key in texts):
        raise damaged
    # Compare exact types, because ``bool`` is a subclass of ``int``.
    if type(values["expires"]) not in (int, float) or not abs(values["expires"]) < MAX_EXPIRY:
        raise damaged
    addresses = tuple(value for key, value in pairs if key == "address")
    if len(addresses) > MAX_ADDRESSES or not all(isinstance(address, str) for address in addresses):
        raise damaged
    return {**values, "expires": float(values["expires"]), "addresses": addresses}
