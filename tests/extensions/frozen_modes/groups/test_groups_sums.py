"""Each group's sum equals the plain sum of its survivors' quantised updates, unless dropouts abort that group."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from foedus.errors import InvalidUpdate, SecureSumFailed
from foedus.extensions.frozen_modes.parameters.groups import group_sizes
from foedus.extensions.frozen_modes.server.groups import GroupServer, recover_group_masks, unmask_groups
from foedus.privacy.secagg.client.state import deserialise_state, serialise_state
from foedus.privacy.secagg.crypto.signing import Kind
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from masked_sessions import STAGES, federation, local
from secure_groups import Groups, grouped, groups, loose, relaxed

TEN = federation(10)


@pytest.mark.parametrize(("n", "g"), [(2, 2), (7, 3)])
def test_sums_of_every_group(n: int, g: int) -> None:
    made = federation(n)
    run = groups(made, loose(made, g), allowed=relaxed())
    run.run()
    found = run.require_exact()
    assert tuple(one.total_weight for one in found.values()) == group_sizes(n, g)
    assert sorted(site for one in found.values() for site in one.survivors) == list(made.ids)
    assert not run.refusals


# a group that is lost


@pytest.mark.parametrize("stage", [MaskingPhase.ACKS, MaskingPhase.UNMASK])
def test_a_group_that_is_lost_takes_no_other_with_it(stage: MaskingPhase) -> None:
    made = federation(20)
    run = groups(made, grouped(made, 5, byzantine=1))
    gone = run.members(2)[:2]  # of five whom one colludes with, four must answer
    run.run(dict.fromkeys(gone, stage))
    assert set(run.require_exact()) == {0, 1, 3}
    assert set(recover_group_masks(run.collection).lost) == {2}
    if stage < MaskingPhase.UNMASK:  # and nobody in it has given anything away
        for site in run.members(2):
            assert not [message for message in run.sites[site].sent if message[0] == Kind.UNMASK]


@pytest.mark.parametrize("stage", [MaskingPhase.ACKS, MaskingPhase.UNMASK])
def test_fewer_groups_than_a_rule_can_use_end_the_round_and_spend_it_only_once_shares_are_out(
    stage: MaskingPhase,
) -> None:
    """f = 2 needs five groups: with four left nothing is opened, and nothing given away if that is known in time."""
    made = federation(25)
    run = groups(made, grouped(made, 5, byzantine=2))
    leaves = dict.fromkeys(run.members(4)[:2], stage)
    if stage is MaskingPhase.UNMASK:
        run.run(leaves)
        with pytest.raises(SecureSumFailed, match="4 of 5 groups are left, expected at least 5; group 4") as caught:
            run.result()
        assert run.collection.revealing
    else:
        with pytest.raises(SecureSumFailed, match="4 of 5 groups are left, expected at least 5; group 4") as caught:
            run.run(leaves)
        assert not run.collection.revealing
        assert not any(message[0] == Kind.UNMASK for site in run.sites.values() for message in site.sent)
    assert caught.value.reason == "too-few"


def test_a_dealer_whose_shares_do_not_open_costs_its_group_and_is_named() -> None:
    made = federation(20)
    run = groups(made, grouped(made, 5, byzantine=1))
    run.offer()
    run.send()
    group = run.collection.groups[1]
    dealer = run.members(1)[0]
    spoilt = group.shares[dealer]
    group.shares[dealer] = replace(
        spoilt, sealed=tuple(replace(item, ciphertext=bytes(len(item.ciphertext))) for item in spoilt.sealed)
    )
    run.send()
    assert not run.collection.waiting & set(run.members(1))  # no more is awaited of them
    run.mask()
    run.send()
    run.send()
    assert set(run.require_exact()) == {0, 2, 3}
    assert (run.collection.lost[1].code, run.collection.lost[1].blamed) == ("bad-dealer", (dealer,))


# restarts


def run_to(phase: MaskingPhase) -> Groups:
    run = groups(TEN, grouped(TEN, 5))
    run.run(until=phase)
    return run


@pytest.mark.parametrize("phase", STAGES)
def test_a_state_is_read_as_it_was_stored_and_answers_the_same_bytes(phase: MaskingPhase) -> None:
    run = run_to(phase)
    for site in run.sites.values():
        assert deserialise_state(serialise_state(site.state)) == site.state
        if phase is MaskingPhase.KEYS:
            assert site.join(run.collection.offer(), local(run.described)) == site.sent[0]
        elif site.id in run.outbox and phase is not MaskingPhase.MASKED:
            assert site.receive(run.outbox[site.id]) == site.sent[-1]


def test_a_restarted_site_masks_only_the_same_update_for_its_group() -> None:
    run = run_to(MaskingPhase.MASKED)
    site = run.sites[TEN.ids[0]]
    first = site.mask(run.updates[site.id])
    assert site.words is not None
    words = site.words.copy()
    assert site.mask(run.updates[site.id]) == first
    assert np.array_equal(site.words, words)
    with pytest.raises(InvalidUpdate, match="not the one that was masked before"):
        site.mask(run.updates[site.id] + 1)


@pytest.mark.parametrize("killed_in", [MaskingPhase.MASKED, MaskingPhase.UNMASK])
def test_a_server_that_stored_messages_and_closes_goes_on_with_the_same_bytes(killed_in: MaskingPhase) -> None:
    """With a group lost on the way: it is lost again."""
    made = federation(20)
    run = groups(made, grouped(made, 5, byzantine=1))
    run.run(dict.fromkeys(run.members(0)[:2], MaskingPhase.MASKED), until=killed_in)
    again = GroupServer(run.described, made.roster)
    assert again.offer() == run.collection.offer()
    for phase in STAGES[: STAGES.index(killed_in) + 1]:
        for site in run.sites.values():
            for message in site.sent:
                if message[0] == phase:
                    row = run.rows.get(site.id)
                    digest = site.state.masked_digest if row is not None else None
                    again.receive(message, words_digest=digest, num_bytes=row.nbytes if row is not None else 0)
        if phase < killed_in:
            outbox = again.close()
    assert outbox == run.outbox
    assert again.phase is run.collection.phase is killed_in
    assert (again.waiting, again.lost) == (run.collection.waiting, run.collection.lost)
    if killed_in is MaskingPhase.UNMASK:
        found = dict(unmask_groups(again, recover_group_masks(again), lambda site: run.rows[site]))
        assert found.keys() == run.require_exact().keys() == {1, 2, 3}
        assert all(np.array_equal(one.sum_D, run.result()[place].sum_D) for place, one in found.items())
