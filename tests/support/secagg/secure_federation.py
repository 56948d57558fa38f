"""Enrol real sites for secure aggregation on a loopback server, with a pinned roster key and a signed roster."""

from __future__ import annotations

from dataclasses import replace

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from foedus.client_sdk.config import TaskEntry
from foedus.client_sdk.enrolment import join
from foedus.client_sdk.home import SiteHome
from foedus.core.clock import SystemClock
from foedus.privacy.committee.proposal import Request, propose_committee
from foedus.privacy.committee.roster import MAX_CANDIDATES, Candidate, create_committee_roster
from foedus.privacy.secagg.crypto.roster import create_roster
from foedus.privacy.submitters.roster import create_submitter_roster
from foedus.protos.v1 import operations_pb2

# Each site adds its own value to its coordinates, and has as many examples.
TASK = """
import time
import numpy as np
from foedus.client_sdk.tasks.array_task import ArrayTask

def initial(seed):
    return {"w": np.zeros(NUM_VALUES, np.float32)}

def train(arrays, job):
    while (HOLD := __import__("pathlib").Path(__file__).parent / "hold").exists():
        if job.should_stop():
            return arrays, 1, {}
        time.sleep(0.01)
    with (HOLD.parent / "trained").open("a") as note:
        note.write(f"{job.round}\\n")
    arrays["w"] = arrays["w"] + np.float32(VALUE)
    return arrays, EXAMPLES, {"loss": 0.5}

def evaluate(arrays):
    return 10, {"loss": float(arrays["w"][0])}

toy = ArrayTask(name="toy", initial=initial, train=train, evaluate=evaluate)
"""


async def enrolled(
    local, operator: Ed25519PrivateKey, name: str, value: float, *, examples=1, policy="", num_values=3
) -> SiteHome:
    """A site's home, whose invitation carried the operator's roster key."""
    code = TASK
    for word, stands_for in (("NUM_VALUES", num_values), ("VALUE", value), ("EXAMPLES", examples)):
        code = code.replace(word, str(stands_for))
    request = operations_pb2.InviteRequest(name=name, role="site", lifetime_seconds=3600, approved=True)
    reply = await local.operator().Invite(request)
    home = SiteHome(local.folder / name)
    home.path.mkdir()
    (home.path / "toy.py").write_text(code)
    invitation = replace(local.invitation(reply.invitation), roster_key=operator.public_key().public_bytes_raw())
    await join(invitation, home, clock=SystemClock(), tasks={"toy": TaskEntry(entry="toy.py:toy")})
    home.policy.write_text(policy + home.policy.read_text())
    return home


def sign_roster(local, operator: Ed25519PrivateKey, *, members=(), substitutes=(), submitters=None) -> None:
    """List every active site's key. The committee is as named, or else the first six sites by name.

    With exactly three sites, the server is the fourth member.
    """
    latest = local.fed.rosters.latest()
    sites = [Candidate(name, key) for name, key in sorted(local.fed.registry.signing_keys().items())]
    keys = tuple(site.signing_key for site in sites)
    request = Request(tuple(members), tuple(substitutes))
    eligible = sites if request.names else sites[:MAX_CANDIDATES]
    proposal = propose_committee(operator, eligible, local.fed.identity.record.signing_key, request=request)
    roster = create_roster(operator, local.fed.config.federation, latest.version + 1 if latest else 1, keys)
    committee = create_committee_roster(operator, roster, proposal.candidates, proposal.selection)
    listed = create_submitter_roster(operator, roster.federation, roster.version, submitters or {})
    local.fed.rosters.publish(roster.to_bytes(), committee.to_bytes(), listed.to_bytes() if submitters else b"")
