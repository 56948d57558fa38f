"""Rank placement on the available machines: tensor and pipeline degrees stay fixed, and data parallelism adapts."""

import pytest
from foedus.client_sdk.cluster.elastic.membership import Generation, Machine, MachineRanks, fit_layout
from foedus.client_sdk.config.cluster import ParallelLayout
from hypothesis import given
from hypothesis import strategies as st


def machines(*processes: int) -> list[Machine]:
    return [Machine(id=f"m{number}", host="here", processes=count) for number, count in enumerate(processes)]


@pytest.mark.parametrize(
    ("asked", "processes", "dp", "shares"),
    [
        ({"dp": 4}, (2, 2), 4, (2, 2)),
        ({"dp": 4}, (2, 1), 3, (2, 1)),
        ({"dp": 2}, (4, 4), 2, (2, 0)),
        ({"dp": 2, "tp": 2}, (3, 3), 2, (2, 2)),
        ({"dp": 2, "tp": 2}, (3,), 1, (2,)),
        ({"dp": 1, "tp": 2}, (1, 1), 1, (1, 1)),
        ({"dp": 2, "tp": 2, "pp": 2}, (4, 3), 1, (4, 0)),
        ({"dp": 1, "tp": 2, "pp": 2}, (3,), None, ()),
        ({"dp": 1}, (), None, ()),
    ],
)
def test_known_answers(
    asked: dict[str, int], processes: tuple[int, ...], dp: int | None, shares: tuple[int, ...]
) -> None:
    found = fit_layout(ParallelLayout(**asked), machines(*processes))
    if found is None:
        assert dp is None
        return
    layout, taken = found
    assert layout == ParallelLayout(**(asked | {"dp": dp}))
    assert {share.machine: share.ranks for share in taken} == {f"m{n}": r for n, r in enumerate(shares) if r}


def test_shared_weights_are_never_put_on_a_single_replica() -> None:
    layout = ParallelLayout(dp=4, tp=2, shard=True)
    found = fit_layout(layout, machines(4, 1))
    assert found is not None
    assert found[0] == layout.model_copy(update={"dp": 2})
    assert fit_layout(layout, machines(2, 1)) is None
    assert fit_layout(layout, machines(3, 1)) is not None, "rather apart than not at all"


@given(
    dp=st.integers(1, 6),
    tp=st.integers(1, 4),
    pp=st.integers(1, 3),
    processes=st.lists(st.integers(1, 9), max_size=5),
)
def test_no_machine_is_overfull_and_no_replica_more_would_fit(dp: int, tp: int, pp: int, processes: list[int]) -> None:
    asked = ParallelLayout(dp=dp, tp=tp, pp=pp)
    found = fit_layout(asked, machines(*processes))
    whole = sum(count // tp * tp for count in processes)
    room = whole if whole >= tp * pp else sum(processes)
    assert (found[0].dp if found else 0) == min(dp, room // (tp * pp))
    if found is None:
        return
    layout, shares = found
    generation = Generation(number=1, layout=layout, shares=shares)
    ranks = [rank for share in shares for rank in generation.find_ranks(share.machine)]
    assert ranks == list(range(layout.num_ranks))
    for share in shares:
        assert 0 < share.ranks <= processes[int(share.machine[1:])]
        assert all(generation.find_machine(rank) == share.machine for rank in generation.find_ranks(share.machine))


def test_a_machine_without_a_share_has_no_ranks() -> None:
    generation = Generation(number=1, layout=ParallelLayout(), shares=(MachineRanks(machine="m0", ranks=1),))
    assert list(generation.find_ranks("m1")) == []
