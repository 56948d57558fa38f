"""Hints and labels in the output of the operator's commands."""

from dataclasses import replace

import pytest
from foedus.errors import ConfigError
from foedus.researcher.commands.run_format import format_event
from foedus.server.api.results import Event, RunSummary
from foedus.server.commands.server import server
from made_results import make


def test_up_before_init_suggests_init(tmp_path):
    with pytest.raises(ConfigError, match=r"there is no file .*server\.toml") as caught:
        server.main(["up", str(tmp_path / "home")], standalone_mode=False)
    assert "foedus server init" in caught.value.hint


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("update_accepted", "training"),
        ("round_committed", "training"),
        ("model_trained", "training"),
        ("model_adopted", "evaluation"),
        ("round_evaluated", "evaluation"),
    ],
)
def test_watch_labels_training_and_evaluation_metrics(name, kind):
    event = make(Event, name=name, round=1, run=make(RunSummary))
    assert format_event(event).endswith("round 1")
    event = replace(event, metrics={"loss": 0.5})
    assert f"round 1  {kind}: loss=0.5" in format_event(event)
