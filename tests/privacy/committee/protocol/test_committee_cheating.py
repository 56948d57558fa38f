"""A corrupt member, alone or with the server or a site. A control removes one defence, and the attack then succeeds."""

import contextlib
from dataclasses import replace
from itertools import combinations
from types import SimpleNamespace

import numpy as np
import pytest
from committee_jobs import FEWEST_SITES, Cheater, Round, flip, round_to_grid
from foedus.privacy.committee.mpc.evaluate import sum_width
from foedus.privacy.committee.mpc.messenger import Messenger
from foedus.privacy.committee.mpc.planes import as_words, unpack
from foedus.privacy.committee.protocol import admission, member, output
from foedus.privacy.committee.protocol.descriptor import Stage
from foedus.privacy.committee.protocol.header import ContributionHeader
from foedus.privacy.committee.protocol.job import CommitteeJob
from foedus.privacy.committee.protocol.quantise import compute_steps, dequantise
from foedus.privacy.committee.protocol.report import Outcome
from foedus.privacy.committee.protocol.suspects import (
    Failure,
    JobFailed,
    choose_committee,
    choose_uploads,
    find_suspects,
)
from foedus.privacy.secagg.crypto.keys import generate_secret
from local_committee import MemoryLock

ATTACKS = ("altered", "equivocated", "withheld", "silent", "truncated", "extended")
VOTE, CONFIRMATION, REPAIR = range(3)
FIRST_VOTE = 32  # offset in a vote message


def cheat(position, kind, at, rng):
    """Return a member who deviates in step ``at``. Only "equivocated" and "silent" have several victims."""
    victim, spot = rng.choice([peer for peer in range(4) if peer != position]), int(rng.integers(1 << 30))

    def tamper(to, step, data):
        if kind == "silent" and step >= at:
            return None
        if kind == "equivocated" and step == at:
            return flip(data, spot % len(data), 1 << to)
        if (to, step) != (victim, at):
            return data
        changed = {"altered": flip(data, spot % len(data)), "truncated": data[:-1], "extended": data + b"\0"}
        return changed.get(kind)

    return Cheater(position, tamper)


def count_steps(case):
    observer = Cheater(0, lambda to, step, data: data)
    np.testing.assert_array_equal(case.compute(cheater=observer), case.expected())
    return observer.steps[1]


def fail(case, cheater=None, job=None):
    with pytest.raises(JobFailed) as caught:
        case.compute(job, cheater)
    return caught.value


def finish(case, failures=(), connected=range(6), before_job=lambda job: None):
    """Repeat the job as the server does. Return the result and the number of failed jobs."""
    failures = list(failures)
    while members := choose_committee(6, connected, [header.allowed for header in case.headers], failures):
        job = case.job(members)
        try:
            return case.compute(job, before_job(job)), len(failures)
        except JobFailed as error:
            failures.append(error.failure)
    pytest.fail(f"no committee finished: {failures}")


def sweep(case, positions, choose_steps):
    rng, num_steps, substitutes = np.random.default_rng(0), count_steps(case), set()
    for position in positions:
        for step in choose_steps(num_steps):
            for kind in ATTACKS if step <= REPAIR else (*ATTACKS[:3], ATTACKS[3 + step % 3]):
                case.local.locks.clear()
                error = fail(case, cheat(position, kind, step, rng))
                assert position in error.suspects, (kind, step, str(error))
                # The ballots and keys have no fingerprints, so a dispute about them can involve three members.
                assert len(error.suspects) <= (3 if step <= CONFIRMATION else 2), (kind, step, str(error))
                members = choose_committee(6, range(6), [], [error.failure])
                assert position not in members or step <= CONFIRMATION
                if members not in substitutes:
                    substitutes.add(members)
                    np.testing.assert_array_equal(case.compute(case.job(members)), case.expected())


@pytest.mark.slow
@pytest.mark.parametrize("position", range(4))
@pytest.mark.parametrize("name", ["ranges", *FEWEST_SITES])
def test_every_deviation_in_every_step_is_caught_and_attributed(name, position):
    case = Round(stage=Stage.RANGES) if name == "ranges" else Round(name, FEWEST_SITES[name])
    case.spoil_boxes(2, [(position + 1) % 4])  # so that the repair messages carry seeds
    sweep(case, [position], range)


def test_deviations_in_each_kind_of_step_are_caught_and_attributed():
    case = Round("median", 3)
    sweep(case, [1], lambda count: (VOTE, CONFIRMATION, CONFIRMATION + 1, count - 1))
    case.spoil_boxes(2, [0])  # adds the repair
    case.local.locks.clear()
    sweep(case, [1], lambda count: (REPAIR, 5))


@pytest.mark.slow
@pytest.mark.sample("0-altered")
@pytest.mark.parametrize("kind", ATTACKS)
@pytest.mark.parametrize("culprit", range(4))
def test_six_candidates_finish_despite_a_cheater_who_also_forges_its_reports(culprit, kind, monkeypatch):
    case, rng = Round("median", 3), np.random.default_rng(culprit)
    serve, num_steps = case.local.serve, count_steps(case)

    def forge(job, position, channel, out):
        report = serve(job, position, channel, out)
        if job.members[position] != culprit:
            return report
        accused = tuple(sorted(rng.choice(4, rng.integers(4), replace=False).tolist()))
        outcome = Outcome(rng.choice([outcome for outcome in Outcome if outcome is not Outcome.REFUSED]))
        evidence = [b"", b"junk", report.evidence][rng.integers(3)]
        return replace(report, outcome=outcome, accused=accused, step=int(rng.integers(num_steps)), evidence=evidence)

    def attack(job):
        return cheat(job.members.index(culprit), kind, rng.integers(num_steps), rng) if culprit in job.members else None

    monkeypatch.setattr(case.local, "serve", forge)
    for _ in range(4):
        assert culprit in fail(case, attack(case.job())).suspects
        result, num_failures = finish(case, before_job=attack)
        np.testing.assert_array_equal(result, case.expected())
        assert 1 <= num_failures <= 2


@pytest.mark.parametrize("position", range(4))
def test_a_false_output_or_report_is_attributed_to_its_sender(position):
    case = Round("krum")
    job = case.job()
    run = case.local.run(job)
    report, share = run.reports[position], run.outputs[position]
    forged_reports = [
        *(
            replace(
                report, share_digests=tuple(flip(d, 0) if i == k else d for i, d in enumerate(report.share_digests))
            )
            for k in range(3)
        ),
        replace(report, share_digests=()),
        replace(report, distances=report.distances[::-1]),
        replace(report, dropped=(9,)),
        replace(report, outcome=Outcome.TOO_FEW),
        replace(report, job_digest=bytes(32)),
        run.reports[position ^ 1],
    ]
    forged = [replace(run, reports=run.reports | {position: one}) for one in forged_reports]
    forged += [replace(run, outputs=run.outputs | {position: one}) for one in (flip(share, 0), share[:-8], share * 2)]
    forged.append(replace(run, reports={p: one for p, one in run.reports.items() if p != position}))
    for one in forged:
        with pytest.raises(JobFailed, match=f"(?m)suspected: site-{position}$") as caught:
            case.combine(job, one)
        assert caught.value.suspects == {position}


def test_control_without_output_digests_a_member_changes_the_result(monkeypatch):
    case = Round()
    job = case.job()
    run = case.local.run(job)
    monkeypatch.setattr(output, "_require_unanimous", lambda *_: None)
    monkeypatch.setattr(output, "_hash_file", lambda file: EqualToAll())
    assert (
        case.combine(job, replace(run, outputs=run.outputs | {2: flip(run.outputs[2], 0)})) != case.expected()
    ).any()


class EqualToAll:
    """Equal to every digest."""

    __hash__ = None

    def __eq__(self, other):
        return True


def test_control_without_message_tags_an_altered_message_changes_the_result(monkeypatch):
    case = Round()

    def invert(to, step, data):
        return data[:8] + bytes(byte ^ 255 for byte in data[8:]) if (to, step) == (2, 5) else data

    assert 1 in fail(case, Cheater(1, invert)).suspects
    monkeypatch.setattr(Messenger, "_check", lambda *_: None)
    assert "digests of an output share differ" in str(fail(case, Cheater(1, invert)))  # the second line of defence
    monkeypatch.setattr(output, "_require_unanimous", lambda *_: None)
    assert (case.compute(cheater=Cheater(1, invert)) != case.expected()).any()


@pytest.mark.parametrize("defended", [True, False], ids=["defended", "control"])
def test_the_final_barrier_withholds_the_result_of_a_job_whose_last_check_failed(defended, monkeypatch):
    """Member 1 alters its last message to member 2. With the server, it lacks only the share that member 0 releases."""
    case, last = Round(), count_steps(Round()) - 2
    if not defended:
        monkeypatch.setattr(admission.Admission, "finish", lambda _: None)
    held, outputs_of_cheater, write = [], [], member._OutputShares.write

    def record(self, shares):
        if self._out in outputs_of_cheater:
            held.append(np.bitwise_xor.reduce([as_words(share) for share in shares]))
        write(self, shares)

    def serve(job, position, channel, out, serve=case.local.serve):
        outputs_of_cheater.extend([out] if position == 1 else [])
        return serve(job, position, channel, out)

    monkeypatch.setattr(member._OutputShares, "write", record)
    monkeypatch.setattr(case.local, "serve", serve)
    cheater = Cheater(1, lambda to, step, data: flip(data, -1) if (to, step) == (2, last) else data)
    run = case.local.run(case.job(), cheater.wrap)
    assert run.reports[2].outcome is Outcome.CONFLICT
    if defended:
        assert not any(run.outputs.values())
    else:
        sums = unpack(np.concatenate(held) ^ as_words(run.outputs[0]), sum_width(16, 3), sum(case.SIZES))
        steps = np.repeat(compute_steps(case.EXPONENTS, 16), case.SIZES)
        np.testing.assert_array_equal(dequantise(sums, 3, steps, 16), case.expected())


def honest_reports_accuse(case, cheater):
    """Return whether the cheater is a party to every conflict that honest members report, or else to each timeout."""
    honest = [r for r in case.local.run(case.job(), cheater.wrap).reports.values() if r.position != cheater.position]
    assert not any(report.succeeded for report in honest)
    conflicts = [report for report in honest if report.outcome is Outcome.CONFLICT]
    return all(cheater.position in report.accused for report in conflicts or honest)


@pytest.mark.parametrize("defended", [True, False], ids=["defended", "control"])
@pytest.mark.parametrize("field", ["vote", "key"])
def test_confirmation_keeps_a_cheater_from_setting_honest_members_against_each_other(field, defended, monkeypatch):
    case = Round()
    case.spoil_boxes(4, [1])
    spot = FIRST_VOTE + 4 if field == "vote" else -1
    if not defended:
        monkeypatch.setattr(admission.Admission, "_confirm", lambda *_: None)
    cheater = Cheater(3, lambda to, step, data: flip(data, spot) if (to, step) == (0, VOTE) else data)
    assert honest_reports_accuse(case, cheater) == defended


@pytest.mark.parametrize("defended", [True, False], ids=["defended", "control"])
def test_commitments_keep_a_cheater_from_planting_a_false_seed(defended, monkeypatch):
    case = Round()
    case.spoil_boxes(4, [0])
    if not defended:
        monkeypatch.setattr(ContributionHeader, "is_committed", lambda *_: True)
    cheater = Cheater(3, lambda to, step, data: flip(data, 64) if (to, step) == (0, REPAIR) else data)
    assert honest_reports_accuse(case, cheater) == defended


@contextlib.contextmanager
def voting_no(case, voter, site):
    """Make a candidate vote against an upload."""
    open_box, target = ContributionHeader.open_box, case.headers[site].site

    def refuse(header, candidate, key):
        return None if (candidate, header.site) == (voter, target) else open_box(header, candidate, key)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ContributionHeader, "open_box", refuse)
        yield


@pytest.mark.parametrize("defended", [True, False], ids=["defended", "control"])
def test_one_vote_cannot_exclude_an_honest_site(defended, monkeypatch):
    case = Round()
    if not defended:
        monkeypatch.setattr(admission, "MIN_YES_VOTES", 4)
    with voting_no(case, 2, 4):
        np.testing.assert_array_equal(case.compute(), case.expected(without=() if defended else [4]))


def test_one_claim_of_an_earlier_admission_cannot_exclude_an_honest_site():
    case = Round()
    job = case.job()
    case.local.locks[2, 0, Stage.UPDATE] = SimpleNamespace(
        read=lambda: job.inputs_digest + bytes([1, 1, 1, 1, 0]), bind=lambda value: None
    )
    np.testing.assert_array_equal(case.compute(job), case.expected())


@pytest.mark.parametrize("defended", [True, False], ids=["defended", "control"])
def test_a_member_without_its_key_refuses_instead_of_seconding_a_cheater(defended, monkeypatch):
    case = Round()
    case.local.private_keys[1] = generate_secret()
    if not defended:
        monkeypatch.setattr(member, "public_key", lambda _: EqualToAll())
    with voting_no(case, 2, 4):
        if defended:
            assert fail(case).suspects == {1}
        else:
            np.testing.assert_array_equal(case.compute(), case.expected(without=[4]))


@pytest.mark.parametrize("defended", [True, False], ids=["defended", "control"])
def test_the_server_cannot_alter_an_upload(defended, monkeypatch):
    case = Round("median", 3)
    for header in case.headers:
        case.local.uploads[header.sha256] = flip(case.local.uploads[header.sha256], 8 * 14)
    if defended:
        assert "does not match its signed header" in str(fail(case))
    else:
        monkeypatch.setattr(member, "_require_intact", lambda *_: None)
        assert (case.compute() != case.expected()).any()


@pytest.mark.parametrize("defended", [True, False], ids=["defended", "control"])
def test_the_server_gets_no_second_result_on_other_uploads(defended, monkeypatch):
    case = Round(quorum=4)
    case.compute()
    if not defended:
        monkeypatch.setattr(MemoryLock, "bind", lambda *_: None)
    job = case.job((2, 3, 4, 5), headers=tuple(case.headers[:4]))
    if defended:
        assert "already computed this round" in str(fail(case, job=job))
    else:
        rounded = round_to_grid(case.plan, case.updates[:4], case.SIZES, case.EXPONENTS)
        np.testing.assert_array_equal(case.compute(job), np.median(rounded, axis=0))


@pytest.mark.parametrize("defended", [True, False], ids=["defended", "control"])
def test_a_site_and_the_server_cannot_isolate_an_update_by_changing_the_admission(defended, monkeypatch):
    case = Round("multi-krum", 7)
    case.updates[6] = 0  # close to all, so it is selected in place of one honest update
    case.headers[6] = case.local.upload(case.descriptor, 6, case.updates[6])
    case.spoil_boxes(6, [0, 4])
    if not defended:
        monkeypatch.setattr(MemoryLock, "bind", lambda *_: None)
    first, second = case.compute(), case.compute(case.job((0, 1, 2, 4)))
    rounded = round_to_grid(case.plan, case.updates[:6], case.SIZES, case.EXPONENTS)
    if defended:
        np.testing.assert_array_equal(first, second)
    else:
        assert any(np.array_equal(4 * (second - first), update) for update in rounded)


@pytest.mark.slow
@pytest.mark.sample("False-spoiled0", "True-spoiled1")
@pytest.mark.parametrize("spoiled", [(0, 4, 5), (0,), (0, 1), (0, 4), (0, 1, 4), (4, 5)])
@pytest.mark.parametrize("votes_no", [True, False])
def test_substitutes_keep_the_admission_of_a_cheater_with_a_malformed_upload(spoiled, votes_no):
    case = Round()
    case.spoil_boxes(2, spoiled)
    with voting_no(case, 2, 2) if votes_no else contextlib.nullcontext():
        error = fail(case, Cheater(2, lambda to, step, data: None if step > 5 else data))
    is_dropped = sum(candidate < 4 for candidate in spoiled) + votes_no >= 2
    result, _ = finish(case, [error.failure], connected=[0, 1, 3, 4, 5])
    np.testing.assert_array_equal(result, case.expected(without=[2] if is_dropped else ()))


@pytest.mark.parametrize("defended", [True, False], ids=["defended", "control"])
def test_a_cheater_cannot_lock_the_honest_candidates_to_two_admissions(defended):
    case = Round()
    case.spoil_boxes(3, [0, 4])  # admitted unless both 0 and 4 are members
    cheater = Cheater(3, lambda to, step, data: flip(data, 0) if (to, step) == (0, CONFIRMATION) else data)
    reports = case.local.run(case.job(), cheater.wrap).reports
    assert [bool(reports[position].locked) for position in range(3)] == [False, True, True]
    locked = {position: reports[position] for position in range(3) if defended}
    committees = ((0, 1, 4, 5), *combinations((0, 1, 2, 4, 5), 4))
    jobs = [admission.settle(case.job(members), locked) for members in committees]
    for job in jobs:
        if defended:
            np.testing.assert_array_equal(case.compute(job), case.expected())
        else:
            assert "already computed this round" in str(fail(case, job=job))


def test_the_server_names_an_admission_only_with_two_signed_locks():
    case, without_last = Round(), bytes([1, 1, 1, 1, 0])
    job = case.job()
    signed = [(index, case.local.signers[index].sign(job.describe_lock(without_last))) for index in range(2)]
    for witnesses in ((), signed[:1], signed[:1] * 2, (signed[0], (1, signed[0][1])), (signed[0], (9, signed[1][1]))):
        forged = replace(job, admission=without_last, witnesses=tuple(witnesses))
        assert "without evidence that 2 members locked it" in str(fail(case, job=forged))
    assert "one yes or no per upload" in str(fail(case, job=case.job(admission=b"\1")))

    reports = case.local.run(job).reports
    assert admission.settle(job, {0: reports[0], 1: reports[2]}) == job  # the second signature is another member's
    settled = admission.settle(case.job((2, 3, 4, 5)), reports)
    assert settled.admission == bytes([1] * 5)
    np.testing.assert_array_equal(case.compute(CommitteeJob.from_bytes(settled.to_bytes())), case.expected())
    overriding = case.job((2, 3, 4, 5), admission=without_last, witnesses=tuple(signed))
    assert "already computed this round" in str(fail(case, job=overriding))


def test_members_with_different_jobs_stop_before_they_lock(monkeypatch):
    case = Round()
    serve, other = case.local.serve, case.job(headers=tuple(reversed(case.headers)))
    monkeypatch.setattr(case.local, "serve", lambda job, p, *rest: serve(other if p == 3 else job, p, *rest))
    assert "members were given different jobs" in str(fail(case))
    assert {lock.value for lock in case.local.locks.values()} == {None}


def test_a_dead_member_is_the_only_suspect():
    case = Round()
    job = case.job((0, 2, 4, 5))
    reports = case.local.run(job, Cheater(2, lambda to, step, data: None if step > 8 else data).wrap).reports
    assert find_suspects(job, {position: reports[position] for position in (0, 1, 3)}) == {4}


@pytest.mark.parametrize("num_candidates", [4, 5, 6])
def test_every_committee_is_tried_once_whatever_the_suspects(num_candidates):
    failures = []
    while members := choose_committee(num_candidates, range(6), [], failures):
        failures.append(Failure(members, frozenset(members[-1:])))
    assert failures[0].members == (0, 1, 2, 3)
    assert sorted(failure.members for failure in failures) == list(combinations(range(num_candidates), 4))


def test_members_are_connected_and_allowed_by_every_upload():
    assert choose_committee(6, [0, 2, 3, 4, 5], [range(6), (0, 1, 2, 4, 5)]) == (0, 2, 4, 5)
    assert choose_committee(6, [0, 2, 3, 4], [(0, 1, 2, 4, 5)]) is None
    assert choose_uploads(6, range(6), [(0, 1, 2, 3), range(6), (1, 2, 3, 4, 5), (2, 3, 4, 5)]) == (1, 2, 3)
