"""Acceptance of the signatures on operators' requests. Only the sites decide whether a study is verified."""

from __future__ import annotations

from ...errors import MessageTooLarge, ProtocolError, RunStateError
from ...privacy.submitters.attribution import Study, find_mismatch
from ...privacy.submitters.roster import MAX_SUBMITTER_ROSTER_BYTES
from ...privacy.submitters.statements import MAX_BUNDLE_BYTES, SignedStatement, encode_bundle
from ..federation import Federation
from ..notices import record_notice
from ..storage.records import Notice, Run
from .access import caller

_MAX_CHAIN_BYTES = MAX_BUNDLE_BYTES - MAX_SUBMITTER_ROSTER_BYTES


def read_signature(fed: Federation, data: bytes, kind: str, run: Run | None = None) -> SignedStatement | None:
    """Return the caller's statement about a new study, or about a change of ``run``. An unsigned request has none.

    Raises:
        ProtocolError: The statement is invalid, or is not the caller's.
        RunStateError: The id is in use, or another request has changed the run.
        MessageTooLarge: The study's statements would not fit into a message.
    """
    if not data:
        return None
    signed, who = SignedStatement.from_bytes(data), caller.get()
    statement = signed.statement
    is_own = (statement.submitter, signed.key_sha256) == (who.name, who.key_sha256)
    if not (is_own and signed.is_intact) or (statement.federation, statement.request.kind) != (
        fed.config.federation,
        kind,
    ):
        raise ProtocolError(f"the request does not have a valid signature of {who.name}")
    earlier = fed.signatures.chain(run.id) if run else []
    if run is None:
        claim_id(fed, signed)
    elif not earlier or (statement.study, statement.previous) != (run.id, earlier[-1].digest):
        raise RunStateError(f"another request has changed run {run.id}", hint="repeat the command")
    if len(encode_bundle(b"", [one.to_bytes() for one in (*earlier, signed)])) > _MAX_CHAIN_BYTES:
        raise MessageTooLarge(f"the signed plan and its changes would exceed {_MAX_CHAIN_BYTES} bytes")
    return signed


def claim_id(fed: Federation, signed: SignedStatement | None) -> str:
    """Return the id that a submitter chose, or "" for an unsigned study. Raise RunStateError if it is in use."""
    if signed is None:
        return ""
    if fed.signatures.is_taken(signed.statement.study):
        raise RunStateError(f"the id {signed.statement.study} is already in use", hint="submit again")
    return signed.statement.study


def record_signature(fed: Federation, run: Run, signed: SignedStatement | None) -> None:
    """Store the signature of a request that was carried out, and warn if the sites can no longer verify the run."""
    if signed is not None:
        fed.signatures.add(signed)
    if text := explain_unverified(fed, run):
        record_notice(fed, run.id, Notice("signature_mismatch", text))


def explain_unverified(fed: Federation, run: Run, unstored: SignedStatement | None = None) -> str:
    """Return why the sites cannot verify a run of a listed submitter, with a further statement if given, or ""."""
    chain, submitters = fed.signatures.chain(run.id), fed.rosters.latest_submitters()
    if not chain or submitters is None or chain[0].statement.submitter not in submitters.keys:
        return ""
    chain = [*chain, unstored] if unstored else chain
    start = "Sites show this run as unverified, and those that limit submitters refuse it, because"
    study = Study(fed.config.federation, run.id, run.stated_plan, chain[0].statement.tabular_sha256)
    if mismatch := find_mismatch(study, chain):
        return (
            f"{start} {mismatch}. Use the server's version of foedus and its plugins to submit, amend and extend runs."
        )
    for signed in chain:
        if submitters.keys.get(name := signed.statement.submitter) != signed.key_sha256:
            remedy = f"foedus roster sign --submitter {name}"
            return f"{start} the roster does not list the key of {name}. To list it, run '{remedy}'."
    return ""
