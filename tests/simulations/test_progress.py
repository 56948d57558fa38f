"""``simulate`` shows its rounds on a terminal, and writes nothing to a file or a pipe."""

import io
import sys

import foedus
import pytest
import torch
from foedus.simulations.progress import show_stage
from foedus.simulations.virtual.fleet import INSTANT_FLEET


class Stream(io.StringIO):
    is_terminal = True

    def isatty(self):
        return self.is_terminal


def replace_stderr(monkeypatch):
    stream = Stream()
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "80")
    for name in ("stderr", "__stderr__"):
        monkeypatch.setattr(sys, name, stream)
    return stream


def simulate(loss=torch.nn.functional.cross_entropy, **options):
    records = [(x, int(x.sum() > 0)) for x in torch.randn(40, 2)]
    task = foedus.TorchTask(
        name="progress",
        model=lambda: torch.nn.Linear(2, 2),
        loss=lambda model, batch: loss(model(batch[0]), batch[1]),
        train_data=lambda: records,
    )
    return foedus.simulate(task, sites=2, rounds=2, **options)


def list_lines(stream):
    return [line.removesuffix("\r") for line in stream.getvalue().split("\r\x1b[K")[1:]]


@pytest.mark.parametrize("fleet", [None, INSTANT_FLEET], ids=["untimed", "virtual clock"])
def test_a_terminal_shows_each_round_and_is_left_clean(monkeypatch, fleet):
    stream = replace_stderr(monkeypatch)
    with show_stage("ε = 8"):
        simulate(fleet=fleet)
    rounds = [f"ε = 8, simulating, round {number} of 2" for number in (1, 2)]
    assert list(dict.fromkeys(list_lines(stream))) == ["ε = 8", "ε = 8, simulating", *rounds, ""]


def test_a_failure_clears_the_line(monkeypatch):
    stream = replace_stderr(monkeypatch)
    with pytest.raises(ZeroDivisionError):
        simulate(loss=lambda *_: 1 / 0)
    assert list_lines(stream)[-2:] == ["simulating, round 1 of 2", ""]


def test_a_pipe_gets_nothing(monkeypatch):
    stream = replace_stderr(monkeypatch)
    stream.is_terminal = False
    simulate()
    assert stream.getvalue() == ""
