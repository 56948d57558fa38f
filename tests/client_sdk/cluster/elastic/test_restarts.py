"""Rank failure attribution and the restart policy of elastic training."""

import pytest
from foedus.client_sdk.cluster.elastic.restarts import (
    RANK_LOST,
    RestartBudget,
    SilenceDetector,
    StallDetector,
    classify_failure,
)
from foedus.errors import InvalidUpdate, StoreError, TaskFailed


def test_our_own_errors_come_back_as_they_were_raised() -> None:
    failure = classify_failure(InvalidUpdate("the training loss is nan", hint="lower the rate"), 2, ["a.py:1 f"])
    with pytest.raises(InvalidUpdate, match="the training loss is nan") as raised:
        RestartBudget("heart", 3).charge(failure, 0)
    assert raised.value.hint == "lower the rate"


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (RuntimeError("[/gloo/transport/tcp/pair.cc:534] Connection closed by peer [127.0.0.1]:1"), "lost"),
        (RuntimeError("[/gloo/transport/tcp/unbound_buffer.cc:81] Timed out waiting 3000ms for recv"), "hung"),
        (RuntimeError("Application timeout caused pair closure"), "hung"),
        (ValueError("patient 4711 has no age"), "raised"),
        (RuntimeError("CUDA error: uncorrectable ECC error encountered"), "gpu"),
        (StoreError("the checkpoint step-4 was not saved: RuntimeError: [/gloo/pair.cc:1] reset by peer"), "lost"),
    ],
)
def test_another_error_tells_its_kind_but_not_its_text(error: Exception, kind: str) -> None:
    failure = classify_failure(error, 1, ["task.py:9 loss"])
    assert failure.kind == kind
    assert str(error) not in failure.model_dump_json()


def test_restarts_are_counted_from_the_furthest_step() -> None:
    restarts = RestartBudget("heart", 2)
    for steps in (0, 0, 5, 9, 9):
        restarts.charge(RANK_LOST, steps)
    with pytest.raises(TaskFailed, match="'heart' failed: a rank or a machine was lost, and 2 restarts"):
        restarts.charge(RANK_LOST, 8)


def test_repeated_task_exception_fails_the_job() -> None:
    restarts = RestartBudget("heart", 5)
    bug, on_another_rank = (classify_failure(KeyError(), rank, ["task.py:9 loss"]) for rank in (0, 1))
    for failure in (bug, RANK_LOST, RANK_LOST, bug):
        restarts.charge(failure, 0)
    with pytest.raises(TaskFailed, match="twice in a row"):
        restarts.charge(on_another_rank, 1)


def test_one_silent_machine_is_noticed_while_others_are_heard() -> None:
    silence = SilenceDetector()
    assert not silence.is_silent([], 0.0)
    assert not silence.is_silent([1, 1], 100.0)
    assert not silence.is_silent([2, 5], 500.0)
    assert not silence.is_silent([3, 5], 510.0)
    assert silence.is_silent([4, 5], 510.5)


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
