"""The current code finishes a release's run with all three defences, and opens its adapted model.

See ``write_automatic.py`` for the recording.
"""

import json

import numpy as np
import pytest
from foedus.errors import ConfigError
from foedus.server.api.card import build_card
from release_state import assert_includes, each_recording, finish_study, read_reported
from release_studies import AUTOMATIC


@each_recording("automatic")
def test_card_explains_epsilon_only_if_every_site_has_reported_it(federation):
    run = read_reported(federation)["output"]
    text = build_card(run, run["last_sha256"]).render()
    assert "at most 25.5% of the members" in text
    assert "fits nothing" in text
    run["privacy_by_site"]["site-1"] = None
    assert "of the members" not in build_card(run, run["last_sha256"]).render()


@each_recording("automatic")
@pytest.mark.slow
def test_adapted_model_keeps_its_scores_and_cannot_be_uploaded(federation):
    adapted = federation.folder / "adapted.safetensors"
    released = json.loads(
        (federation.folder / "scores.json").read_text(),
        # The wording of notes and the method of the intervals are not stable.
        object_hook=lambda table: {key: table[key] for key in table.keys() - {"notes", "low", "high"}},
    )
    assert_includes(federation.json("site", "evaluate", "--model", adapted, "--home", federation.home(0)), released)

    plan = federation.folder / "plan.toml"
    plan.write_text(f'name = "toy"\ntask = "toy"\n{AUTOMATIC}')
    federation.start_server()
    with pytest.raises(ConfigError, match="adapted"):
        federation.client.submit(plan, adapted)


@each_recording("automatic", retired=False)
@pytest.mark.slow
def test_automatic_run_finishes_as_under_the_release(federation):
    current = federation.describe_tuned_run(finish_study(federation, rounds=31))
    resumed = json.loads((federation.folder / "resumed.json").read_text())
    # The committee's random dither moves a weight by about 6e-5, and the round's step by 1.7e-3.
    assert np.sqrt(np.mean(np.subtract(current["model"], resumed.pop("model")) ** 2)) < 1.5e-4
    for key, released in resumed.items():
        np.testing.assert_allclose(current[key], released, rtol=1e-4, err_msg=key)
    reported = read_reported(federation)
    assert_includes(federation.json(*reported["command"]), reported["output"])

    model = federation.folder / "fetched.safetensors"
    federation.json("site", "model", reported["run"], "--out", model, "--home", federation.home(0))
    (card,) = federation.folder.glob("fetched*.md")
    assert "at most 25.5% of the members" in card.read_text()
