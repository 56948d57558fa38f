"""Could this site exchange models with others? What the doctor finds."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from typing import Final

from ...core.configuration import load
from ...errors import FoedusError, ProtocolError
from ...privacy.pki.certificates import peer_name, read_identity, serves_peers
from ..config import PeerSettings
from ..home import Credentials, SiteHome
from ..peers.sender import DELIVER
from ..policy import ANY_SITE, Policy
from ..transport.rpc import translate_rpc_errors
from .findings import Finding, fail_check

WAIT_SECONDS: Final = 10.0
MAX_PROBED: Final = 32


async def examine_peers(home: SiteHome, place: PeerSettings | None, credentials: Credentials) -> list[Finding]:
    """Whether the policy lets this site exchange models, others can dial it, and it them; nothing if it wants none."""
    try:
        policy = load(Policy, home.policy)
    except FoedusError:
        return []  # another finding says so
    if not policy.peers and place is None:
        return []
    findings = [check_peers(policy)]
    try:
        if place is not None:
            findings.append(await check_listener(place, credentials))
        findings.append(await check_neighbours(_known(home), credentials))
    except FoedusError as error:
        findings.append(fail_check("listener", error))
    return findings


def check_peers(policy: Policy) -> Finding:
    """Whether the policy allows gossip runs at all, and with whom."""
    if not policy.peers:
        mend = 'name those with whom it may exchange models under [peers] in policy.toml: "*" = "any" is every site'
        return Finding("peers", False, "this site listens for others, and its policy lets none of them in", mend)
    if "none" not in policy.protections:
        detail = 'the policy names other sites, and refuses all gossip runs: "none" is not among its protections'
        return Finding("peers", False, detail, 'add "none" to protections in policy.toml, or remove [peers]')
    named = "every site on the roster" if ANY_SITE in policy.peers else ", ".join(sorted(policy.peers))
    return Finding("peers", True, f"the policy allows to exchange models with {named}")


async def check_listener(place: PeerSettings, credentials: Credentials) -> Finding:
    """Whether others can dial this site: if it is running, by doing so, and otherwise whether its address is free."""
    if not serves_peers(credentials.certificate_pem):
        detail = "the certificate is an older one, under which nobody can dial this site"
        return Finding("listener", False, detail, "start the site: it renews its certificate at once")
    address, (host, _, port) = place.address or place.listen, place.listen.rpartition(":")
    try:
        (await asyncio.start_server(lambda _reader, _writer: None, host.strip("[]"), int(port))).close()
    except OSError:
        refusal = await probe_peer(credentials, read_identity(credentials.certificate_pem).name, address)
        mend = f"does another program listen on {place.listen}, or is {address} not forwarded to it?" if refusal else ""
        return Finding("listener", not refusal, refusal or f"this site answers at {address}", mend)
    return Finding("listener", True, f"{place.listen} is free; others will dial {address}")


async def check_neighbours(addresses: Mapping[str, str], credentials: Credentials) -> Finding:
    """Which of the sites that this one met last it can dial. That it cannot is well: then the relay carries models."""
    dialled = dict(sorted(addresses.items())[:MAX_PROBED])
    if not dialled:
        return Finding("neighbours", True, "none is known that can be dialled: the relay at the server carries models")
    answers = await asyncio.gather(*(probe_peer(credentials, *neighbour) for neighbour in dialled.items()))
    refusals = [f"{site}: {answer}" for site, answer in zip(dialled, answers, strict=True) if answer]
    detail = f"{len(dialled) - len(refusals)} of {len(dialled)} take models from here"
    return Finding("neighbours", True, "; ".join([detail, *refusals]))


async def probe_peer(credentials: Credentials, site: str, address: str) -> str:
    """Why a site would take no parcel from this one; "" if it would."""

    try:
        async with credentials.channel(address, peer_name(site)) as channel:
            deliver = channel.stream_stream(DELIVER, request_serializer=bytes, response_deserializer=bytes)
            with translate_rpc_errors():
                async for _ in deliver(iter(()), timeout=WAIT_SECONDS):
                    pass
    except ProtocolError:
        return ""  # it misses the label, for which it asks those alone whom it lets in
    except FoedusError as error:
        return str(error)
    return ""


def _known(home: SiteHome) -> dict[str, str]:
    try:
        return dict(json.loads(home.neighbours.read_text()))
    except (FileNotFoundError, ValueError):
        return {}
