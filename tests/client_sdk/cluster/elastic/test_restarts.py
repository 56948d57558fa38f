"""Rank failure attribution and the restart policy of elastic training."""

import signal

import pytest
from foedus.client_sdk.cluster.elastic.control import ExitCodes, RankFailure
from foedus.client_sdk.cluster.elastic.membership import Generation, Machine, MachineRanks, fit_layout
from foedus.client_sdk.cluster.elastic.restarts import (
    FailureCause,
    RestartBudget,
    StallDetector,
    classify_failure,
    find_root_cause,
)
from foedus.client_sdk.config.cluster import ParallelLayout
from foedus.errors import InvalidUpdate, StoreError, TaskFailed

GENERATION = Generation(
    number=1,
    layout=ParallelLayout(dp=4),
    shares=(MachineRanks(machine="a", ranks=1), MachineRanks(machine="b", ranks=3)),
)
MISSED = RankFailure(rank=0, code="RuntimeError", peer=True)


def of(failures: list[RankFailure], **ended: tuple[int | None, ...]) -> FailureCause | None:
    return find_root_cause(GENERATION, failures, {machine: ExitCodes(codes=codes) for machine, codes in ended.items()})


def test_a_rank_that_only_misses_another_is_not_the_cause() -> None:
    assert of([MISSED]) is None
    assert of([MISSED], a=(1,)) is None
    assert of([]) is None
    assert of([], a=(0,), b=(0, 0, 0)) is None


def test_silent_exit_is_the_root_cause() -> None:
    cause = of([MISSED], b=(None, -9, None))
    assert cause == FailureCause("rank 2 was killed by SIGKILL", ("b", 1))
    cause = of([MISSED], b=(None, None, 3))
    assert cause == FailureCause("rank 3 exited with status 3", ("b", 2))


def test_what_a_rank_raised_itself_is_the_cause_whoever_spoke_first() -> None:
    mine = RankFailure(rank=3, code="ValueError", frames=("task.py:3 main", "task.py:9 loss"))
    cause = of([MISSED, mine], a=(-9,))
    assert cause == FailureCause(
        "rank 3 raised ValueError at task.py:9 loss", ("b", 2), same_as=("ValueError", "task.py:9 loss")
    )


def test_waiting_in_vain_is_a_cause_only_if_nobody_is_gone() -> None:
    late = RankFailure(rank=1, code="RuntimeError", timed_out=True)
    hung = of([late])
    assert hung is not None
    assert hung.hung
    gone = of([late], a=(-9,))
    assert gone is not None
    assert not gone.hung


def test_an_nccl_timeout_is_a_hang_and_not_the_fault_of_the_rank_that_waited() -> None:
    aborted = of([], b=(None, -signal.SIGABRT, None))
    assert aborted == FailureCause("rank 2 was killed by SIGABRT (a crash or an NCCL timeout)", hung=True)
    assert of([], a=(-signal.SIGABRT,), b=(None, -9, None)) == FailureCause("rank 2 was killed by SIGKILL", ("b", 1))


def test_our_own_errors_come_back_as_they_were_raised() -> None:
    failure = classify_failure(InvalidUpdate("the training loss is nan", hint="lower the rate"), 2, ["a.py:1 f"])
    with pytest.raises(InvalidUpdate, match="the training loss is nan") as raised:
        of([MISSED, failure], a=(-9,))
    assert raised.value.hint == "lower the rate"


@pytest.mark.parametrize(
    ("error", "peer", "timed_out"),
    [
        (RuntimeError("[/gloo/transport/tcp/pair.cc:534] Connection closed by peer [127.0.0.1]:1"), True, False),
        (RuntimeError("[/gloo/transport/tcp/unbound_buffer.cc:81] Timed out waiting 3000ms for recv"), False, True),
        (ValueError("patient 4711 has no age"), False, False),
        (StoreError("the checkpoint step-4 was not saved: RuntimeError: [/gloo/pair.cc:1] reset by peer"), True, False),
    ],
)
def test_another_error_tells_its_kind_and_place_but_not_its_text(error: Exception, peer: bool, timed_out: bool) -> None:
    failure = classify_failure(error, 1, ["task.py:9 loss"])
    assert (failure.peer, failure.timed_out, failure.message) == (peer, timed_out, "")
    assert str(error) not in failure.model_dump_json()
    assert failure.frames == ("task.py:9 loss",)


def test_restarts_are_counted() -> None:
    restarts = RestartBudget(2)
    for rank in (1, 2):
        restarts.charge("heart", FailureCause(f"rank {rank} was killed by SIGKILL", ("a", rank)))
    with pytest.raises(TaskFailed, match="'heart' failed: rank 3 was killed by SIGKILL, and 2 restarts"):
        restarts.charge("heart", FailureCause("rank 3 was killed by SIGKILL", ("a", 3)))


def test_repeated_task_exception_fails_the_job() -> None:
    restarts = RestartBudget(5)
    bug = FailureCause("rank 0 raised KeyError at task.py:9 loss", ("a", 0), same_as=("KeyError", "task.py:9 loss"))
    killed = FailureCause("rank 0 was killed by SIGKILL", ("a", 0))
    for cause in (bug, killed, killed, bug):
        restarts.charge("heart", cause)
    with pytest.raises(TaskFailed, match="twice in a row"):
        restarts.charge("heart", bug)


def test_repeatedly_failing_slots_are_excluded_except_the_last() -> None:
    machine, restarts = Machine(id="a", host="here", processes=2), RestartBudget(9)
    rooms = []
    for rank in (1, 0, 1, 1, 0, 0):
        restarts.charge("heart", FailureCause(f"rank {rank} was killed by SIGKILL", ("a", rank)))
        rooms.append(restarts.exclude_broken_slots(machine).processes)
    assert rooms == [2, 2, 2, 1, 1, 1]
    assert restarts.exclude_broken_slots(Machine(id="b", host="there", processes=2)).processes == 2


@pytest.mark.parametrize("broken", [[0], [1], [3], [0, 2], [1, 2]])
def test_ranks_avoid_exactly_the_broken_gpus(broken: list[int]) -> None:
    machine, restarts = Machine(id="a", host="here", processes=4), RestartBudget(9)
    error = RuntimeError("CUDA error: uncorrectable ECC error encountered")
    while True:
        layout, shares = fit_layout(ParallelLayout(dp=4), [restarts.exclude_broken_slots(machine)])
        generation = Generation(number=1, layout=layout, shares=shares)
        slots = generation.find_slots("a")
        failures = [classify_failure(error, rank, ["a.py:1 f"]) for rank, slot in enumerate(slots) if slot in broken]
        if not failures:
            break
        restarts.charge("heart", find_root_cause(generation, failures, {}))
    assert slots == [slot for slot in range(4) if slot not in broken]
    assert restarts.used == 2 * len(broken)


def test_ranks_are_stuck_after_ten_slowest_steps_and_the_timeout() -> None:
    pace = StallDetector(timeout_seconds=30.0, moved=0.0)
    assert not pace.is_stuck(None, 10_000.0)  # they start as long as they like
    assert not pace.is_stuck(0, 10_000.0)
    assert not pace.is_stuck(4, 10_008.0)  # 2 seconds a step
    assert not pace.is_stuck(4, 10_058.0)
    assert pace.is_stuck(4, 10_058.5)
    assert not pace.is_stuck(5, 10_059.0)
    assert not pace.is_stuck(None, 99_999.0)  # nor is the last step followed by another


def test_a_first_step_that_takes_long_makes_the_second_one_no_hang() -> None:
    pace = StallDetector(timeout_seconds=120.0, moved=0.0)
    assert not pace.is_stuck(1, 200.0)
    assert not pace.is_stuck(1, 520.0)
    assert pace.is_stuck(1, 200.0 + 120.0 + 10 * 200.0 + 1.0)
