"""A wait is announced after ten seconds, and then only if its cause changes or a minute has passed."""

from queue import SimpleQueue

from foedus.core import waits
from foedus.core.waits import Reminder, announce_waits


def test_a_wait_is_announced_when_its_cause_is_news():
    reminder, causes = Reminder(0), ["loading"] * 85 + ["training"] * 3 + ["evaluating"] * 20
    shown = [(now, cause) for now, cause in enumerate(causes) if reminder.take(cause, now)]
    assert shown == [(10, "loading"), (70, "loading"), (85, "training"), (95, "evaluating")]


def test_a_thread_shows_the_cause_while_the_block_waits(monkeypatch):
    monkeypatch.setattr(waits, "QUIET_SECONDS", 0)
    monkeypatch.setattr(waits, "POLL_SECONDS", 0.001)
    causes, shown = iter(["", "loading", "loading", "", "training"]), SimpleQueue()
    with announce_waits(lambda: next(causes, ""), shown.put):
        assert [shown.get(timeout=60), shown.get(timeout=60)] == ["loading", "training"]
