"""Rotation and erasure of the candidates' exchange keys.

A candidate replaces its key while a round that names it is computed, so the next round finds a fresh one.
It erases the old key once no open stage names it. Only the server knows the stages, so it tells the sites.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from ....privacy.peers.records import SERVER_NAME, PeerRecord
from ....protos.bounds import MAX_EXCHANGE_KEYS
from ....protos.messages import CommitteeKeys, KeysInUse
from ...federation import Federation
from ...sessions import LiveSession


def rotate_used_keys(fed: Federation) -> list[str]:
    """Have each candidate replace its current key if an open stage names it. Return the names of all in such stages."""
    in_use = _map_keys_in_use(fed)
    for name, keys in in_use.items():
        if name == SERVER_NAME and any(map(fed.identity.keys.is_current, keys)):
            fed.identity.keys.rotate()
        elif (session := fed.sessions.get(name)) is not None and keys & {*session.hello.committee_keys[:1]}:
            _send_keys_in_use(session, keys, rotate=True)
    return list(in_use)


def erase_unused_keys(fed: Federation, candidates: Iterable[str]) -> None:
    """Have these candidates erase their replaced keys that no open stage names."""
    in_use = _map_keys_in_use(fed)
    for name in candidates:
        if name == SERVER_NAME:
            fed.identity.keys.erase_unused(in_use.get(name, ()))
        elif (session := fed.sessions.get(name)) is not None:
            _send_keys_in_use(session, in_use.get(name, set()), rotate=False)


def recover_server_keys(fed: Federation) -> None:
    """At start-up, erase the keys that a crash has left behind."""
    fed.identity.keys.rotate()
    erase_unused_keys(fed, [SERVER_NAME])


def greet_candidate(fed: Federation, session: LiveSession) -> None:
    """Have a connecting site retire the keys of the rounds that ended, or began, while it was offline."""
    held = session.hello.committee_keys
    committee = fed.rosters.latest_committee() if held else None
    may_be_used = committee is not None and session.site in committee.names and fed.committee.has_rounds()
    if may_be_used or len(held) > 1:
        _send_keys_in_use(session, _map_keys_in_use(fed).get(session.site, set()), rotate=may_be_used)


def accept_new_keys(fed: Federation, session: LiveSession, keys: CommitteeKeys) -> None:
    """Use a site's new record from now on, and let it erase the previous key unless a stage names it."""
    session.hello = replace(session.hello, committee_record=keys.record, committee_keys=keys.held)
    erase_unused_keys(fed, [session.site])


def holds_key(fed: Federation, live: PeerRecord, earlier: PeerRecord) -> bool:
    """Return whether a connected candidate is known to still have the key of an earlier record."""
    if live.exchange_key == earlier.exchange_key:
        return True
    if live.site == SERVER_NAME:
        return fed.identity.keys.find(earlier.exchange_key) is not None
    session = fed.sessions.get(live.site)
    return session is not None and earlier.exchange_key in session.hello.committee_keys


def _map_keys_in_use(fed: Federation) -> dict[str, set[bytes]]:
    in_use: dict[str, set[bytes]] = {}
    for descriptor in fed.committee.list_descriptors():
        for record in descriptor.candidates:
            in_use.setdefault(record.site, set()).add(record.exchange_key)
    return in_use


def _send_keys_in_use(session: LiveSession, keys: set[bytes], *, rotate: bool) -> None:
    held = session.hello.committee_keys  # empty if the site no longer serves
    if held and len(keys) <= MAX_EXCHANGE_KEYS:
        session.send(KeysInUse(held[0], tuple(sorted(keys)), rotate))
