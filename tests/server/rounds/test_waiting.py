"""The table of docs/guides/failures.md. The server is real, and its four sites run in virtual time."""

import asyncio
import math
from dataclasses import replace

import numpy as np
import pytest
from foedus import ArrayTask
from foedus.errors import BudgetExhausted, Objection
from foedus.plan import Buffer, Cohort, Gossip
from foedus.protos.messages import STUDY_APPROVAL, Heartbeat, StudyDecision, StudyReview
from foedus.server.rounds.suspension import disconnect_site
from foedus.server.services.submission import Submission
from foedus.server.storage.runs import RunRecords
from foedus.simulations.virtual.federation import VirtualFederation
from foedus.simulations.virtual.fleet import Fleet, Machine
from foedus.simulations.virtual.loop import run_virtually
from foedus.simulations.virtual.server import VirtualServer
from foedus.simulations.virtual.site import VirtualSite
from pulls import pulling

pytestmark = pytest.mark.quick

SITES = ("anna", "bert", "carl", "dora")
ROUNDS, ROUND_SECONDS, DAY = 2, 10, 86_400
START = 1000  # of the run, long after that of the server
REPAIR, HOURS = Objection("review/failed", "no data"), Objection("policy/hours", "closed", remedy="time")
POLICY = Objection("policy/protection", "forbidden")

# Whether the sites approve studies, and whether they have budgets.
STRICT, UNATTENDED, OPEN = (True, True), (False, True), (False, False)
ASYNC = {"coordinator": "asynchronous", "buffer": Buffer(size=3)}
GOSSIP = {"coordinator": "gossip", "gossip": Gossip(topology="full")}
FITTED = {"fitted": {"quorum": 3}}  # a quorum that foedus has set, and not the plan's author
ALL, QUORUM = {"wait_for": "all"}, {"wait_for": "quorum"}
OTHER_LIMITS = ("deadline_seconds", "reconnect_seconds", "round_seconds", "straggler_factor", "max_failed_rounds")

# Policy, plan keys, dora's fault, its seconds, the outcome, and the seconds by which the run is delayed.
# "with" and "without" say whether dora is in the last round. After "waits", the run is still waiting at that time.
TABLE = [
    # Approvals
    (STRICT, {}, "undecided", 30 * DAY, "with", 30 * DAY),
    (STRICT, {"quorum": 3, "patience_seconds": 5}, "undecided", 1000, "with", 1000),
    (STRICT, {}, "declines", math.inf, "waits", 30 * DAY),
    (STRICT, ASYNC | FITTED, "declines", math.inf, "waits", 30 * DAY),
    (STRICT, {"quorum": 3}, "declines", math.inf, "without", 0),
    (STRICT, QUORUM, "declines", math.inf, "without", 0),
    # Reviews
    (OPEN, {}, "reviews", 30 * DAY, "with", 30 * DAY),
    (STRICT, ASYNC | FITTED, "reviews", 1000, "with", 1000),
    (STRICT, {"quorum": 3}, "reviews", 100, "with", 100),
    (STRICT, {"quorum": 3}, "reviews", math.inf, "without", 240),
    (STRICT, {"quorum": 3}, "queued", 1000, "with", 1000),
    (STRICT, {}, "queued", math.inf, "fails", DAY),
    (STRICT, {"patience_seconds": 1000}, "queued", math.inf, "fails", 1000),
    (STRICT, {"quorum": 3, "patience_seconds": 1000}, "queued", math.inf, "without", 2240),
    # Objections
    (STRICT, {}, "refuses", math.inf, "fails", 0),
    (STRICT, {"minimum": 3}, "refuses", math.inf, "without", 0),
    (OPEN, {}, "refuses", math.inf, "without", 0),
    (STRICT, {}, "needs repair", 25, "with", 30),
    (STRICT, {}, "needs repair", math.inf, "waits", 2000),
    (STRICT, {"max_failed_rounds": 0}, "needs repair", 25, "with", 30),
    (STRICT, {"patience_seconds": 100}, "needs repair", math.inf, "fails", 100),
    (STRICT, ASYNC, "needs repair", 25, "with", 30),
    (STRICT, GOSSIP, "needs repair", 25, "with", 30),
    (STRICT, {"quorum": 3}, "needs repair", math.inf, "without", 0),
    (UNATTENDED, {}, "needs repair", math.inf, "fails", 600),
    (OPEN, {}, "needs repair", math.inf, "without", 0),
    (OPEN, ALL, "needs repair", 25, "with", 30),
    (STRICT, FITTED, "closed", 1000, "with", 1000),
    (OPEN, {}, "closed", 1000, "with", 1000),
    (OPEN, {}, "closed", math.inf, "fails", 7 * DAY),
    (OPEN, {"patience_seconds": 100}, "closed", math.inf, "fails", 100),
    (OPEN, {"max_failed_rounds": 3}, "closed", math.inf, "fails", 3.5),
    (OPEN, {"quorum": 3}, "closed", math.inf, "without", 0),
    # Offline before round 1
    (STRICT, {}, "never connects", math.inf, "without", 0),
    (OPEN, {"sites": SITES}, "never connects", math.inf, "without", 600),
    (OPEN, {"reconnect_seconds": 45}, "never connects", math.inf, "without", 45),
    (OPEN, {"minimum": 4}, "never connects", math.inf, "waits", 30 * DAY),
    (OPEN, {"minimum": 4, "patience_seconds": 100}, "never connects", math.inf, "fails", 100),
    (STRICT, {}, "leaves after approving", 1000, "with", 1000),
    (STRICT, {"reconnect_seconds": 45}, "leaves after approving", 1000, "with", 1000),
    (STRICT, QUORUM | {"reconnect_seconds": 45}, "leaves after approving", math.inf, "without", 46),
    (OPEN, ALL, "never connects", 3000, "with", 2000),
    (OPEN, ALL | {"patience_seconds": 1000}, "never connects", math.inf, "fails", 1000),
    # Offline between two rounds
    (STRICT, {}, "leaves", 1000, "with", 997),
    (STRICT, {}, "leaves", math.inf, "waits", 2000),
    (STRICT, {"deadline_seconds": 900}, "leaves", 5000, "with", 4997),
    *((STRICT, {key: 45}, "leaves", 1000, "with", 997) for key in OTHER_LIMITS),
    (STRICT, {"patience_seconds": 100}, "leaves", math.inf, "fails", 110),
    (STRICT, QUORUM, "leaves", math.inf, "without", 120),
    (STRICT, QUORUM | {"reconnect_seconds": 45}, "leaves", math.inf, "without", 45),
    (OPEN, ALL | {"quorum": 3}, "leaves", 1000, "with", 997),
    (STRICT, {"minimum": 3}, "leaves", math.inf, "without", 600),
    (STRICT, {"quorum": 3}, "leaves", math.inf, "without", 120),
    (UNATTENDED, {}, "leaves", math.inf, "without", 600),
    (OPEN, {}, "leaves", 500, "with", 497),
    (OPEN, {}, "leaves", math.inf, "without", 600),
    (OPEN, {"quorum": 3, "reconnect_seconds": 600}, "leaves", math.inf, "without", 600),
    (STRICT, {}, "is revoked", math.inf, "without", 0),
    # Within a round
    (STRICT, {}, "is killed", 1000, "with", 997),
    (STRICT, GOSSIP, "is killed", math.inf, "waits", 2000),
    (STRICT, ASYNC, "is killed", math.inf, "without", 0),
    (OPEN, {}, "is killed", math.inf, "without", 710.5),
    (OPEN, ALL, "is killed", 1000, "with", 997),
    (STRICT, {"round_seconds": 100}, "is slow", 150, "with", 280),
    (OPEN, {}, "is slow", 1000, "with", 1980),
    (STRICT, {"quorum": 3}, "is slow", 1000, "without", 720),
    (STRICT, {}, "crashes", 100, "with", 112.5),
    (STRICT, {"patience_seconds": 100}, "crashes", math.inf, "fails", 105),
    (STRICT, {"quorum": 3}, "crashes", math.inf, "without", 0),
    (STRICT, {}, "has no budget left", math.inf, "without", 10),
]


class Study:
    """Scripts what the sites say about a run. Dora has a fault for ``seconds``, and otherwise trains in 5 s."""

    def __init__(self, policy, fault, seconds):
        (self.approves, self.has_budget), self.fault, self.seconds = policy, fault, seconds
        self.send, self.welcome, self.create = VirtualSite._send, VirtualServer.welcome, RunRecords.create

    def install(self, monkeypatch, *, waits_for_all):
        def welcome(server, site, hello):
            return self.welcome(server, site, replace(hello, features={STUDY_APPROVAL} if self.approves else set()))

        def send(site, message):
            if isinstance(message, StudyReview):
                site.spawn(self.answer(site, replace(message, metrics="private", has_budget=self.has_budget)))
            else:
                self.send(site, message)

        def create(*arguments, **options):
            return self.create(*arguments, **options | {"waits_for_all": waits_for_all})

        monkeypatch.setattr(VirtualServer, "welcome", welcome)
        monkeypatch.setattr(VirtualSite, "_send", send)
        monkeypatch.setattr(RunRecords, "create", create)

    def has_fault(self, *faults):
        return self.fault in faults and asyncio.get_running_loop().time() < START + self.seconds

    async def answer(self, site, review):
        def decide(state):
            self.send(site, StudyDecision(review.run, site._session.proposals[review.run], state))

        async def outlast():
            await asyncio.sleep(min(self.seconds, 100 * DAY))

        is_dora = site.name == "dora"
        if is_dora and self.has_fault("undecided", "declines"):
            decide("waiting" if self.fault == "undecided" else "declined")
            await outlast()
        if site.name == "anna" and self.fault == "leaves after approving":
            await asyncio.sleep(1)
        decide("approved")
        if is_dora and self.has_fault("reviews", "queued"):
            self.send(site, Heartbeat(None, 0, queued=self.fault == "queued"))
            await outlast()
            self.send(site, Heartbeat(None, 0))
        objection = {"refuses": POLICY, "needs repair": REPAIR, "closed": HOURS}.get(self.fault)
        if is_dora and objection and self.has_fault(self.fault):
            self.send(site, replace(review, objections=(objection,)))
            if objection is not HOURS:
                return
            await outlast()
        self.send(site, review)
        if is_dora and self.has_fault("leaves after approving"):
            site.kill()

    def make_task(self):
        def train(arrays, job):
            if job.site == "dora" and job.round == 2 and self.has_fault("crashes", "has no budget left"):
                raise OSError if self.fault == "crashes" else BudgetExhausted("spent")
            return arrays, 10

        return ArrayTask(name="pull", initial=lambda _: {"w": np.zeros(2, np.float32)}, train=train)

    async def run(self, plan, limit_seconds):
        """Return the outcome and the delay."""
        dora = Machine(self.seconds if self.fault == "is slow" else 5.0, away_seconds=self.seconds)
        fleet = Fleet(Machine(ROUND_SECONDS), named={"dora": dora})
        async with VirtualFederation(dict.fromkeys(SITES, self.make_task()), fleet) as federation:
            fed = federation.server.fed
            if self.fault == "never connects":
                federation.kill("dora")
            await asyncio.sleep(START)
            id = federation.submit(plan).id
            if self.fault in ("is killed", "leaves", "is revoked"):
                await asyncio.sleep(2 if self.fault == "is killed" else 7)
                if self.fault == "is revoked":
                    disconnect_site(fed, fed.registry.change("site", "dora", "revoke"))
                federation.kill("dora")
            await asyncio.sleep(1)
            self.reason = fed.runs.find(id).reason.replace(id, "RUN")
            result = await federation.finished(id, seconds=limit_seconds)
            if result.run.state != "finished":
                return {"failed": "fails", "stopped": "waits"}[result.run.state], result.seconds
            is_missed = fed.run_sites.all(id)["dora"].last_missed == ROUNDS
            return "without" if is_missed else "with", result.seconds - ROUNDS * ROUND_SECONDS


def name_row(row):
    policy, keys, fault, seconds, *_ = row
    kind = {STRICT: "strict", UNATTENDED: "unattended", OPEN: "open"}[policy]
    return "-".join([kind, keys.get("coordinator", "synchronous"), *keys, fault.replace(" ", "_"), f"{seconds:g}"])


@pytest.mark.parametrize(("policy", "keys", "fault", "seconds", "outcome", "delay"), TABLE, ids=map(name_row, TABLE))
def test_whom_a_run_waits_for(monkeypatch, policy, keys, fault, seconds, outcome, delay):
    cohort = {key: value for key, value in keys.items() if key in Cohort.model_fields}
    others = {key: value for key, value in keys.items() if key not in (*cohort, "fitted")}
    plan = pulling(ROUNDS, steps=1, evaluated=0, cohort=cohort | keys.get("fitted", {}), **others)
    study = Study(policy, fault, seconds)
    submitted = plan.model_copy(update={"cohort": Cohort(**cohort)})
    study.install(monkeypatch, waits_for_all=Submission(submitted, frozenset(), len(SITES), plan).waits_for_all)
    found = run_virtually(study.run(plan, delay if outcome == "waits" else delay + 1000))
    assert found == (outcome, pytest.approx(delay, abs=10))


@pytest.mark.parametrize(
    ("fault", "reason"),
    [("undecided", "waiting for dora (approval pending)"), ("declines", "on hold because of dora (study declined)")],
)
def test_a_site_that_has_declined_is_not_said_to_be_waited_for(monkeypatch, fault, reason):
    study = Study(STRICT, fault, math.inf)
    study.install(monkeypatch, waits_for_all=True)
    run_virtually(study.run(pulling(ROUNDS), 10))
    assert study.reason == f"{reason}; to go on without dora, use 'foedus run amend RUN --remove-site dora'"
