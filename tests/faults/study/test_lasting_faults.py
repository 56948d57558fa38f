"""Faults that do not pass by themselves, and the commands that a waiting study prints."""

import re
from itertools import pairwise

import pytest
from faulty_study import SITES, list_accepted, list_evaluators, open_study
from faulty_study_task import write_patients
from foedus.server.api.card import build_card
from reviewed_sites import find_study, list_charges

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

OTHERS = {"south", "east", "west"}


@pytest.fixture
def study(tmp_path):
    with open_study(tmp_path) as opened:
        yield opened


def lose_north(study, phase, mode="masks", **keys):
    study.hold(phase)
    study.submit(mode, 2, **keys)
    study.approve()
    study.reach(phase)
    study.federation.kill("north")
    study.release(phase)
    study.outlast_deadlines()


@pytest.mark.parametrize("phase", ["training-2", "evaluation-2"])
def test_the_printed_command_goes_on_without_the_site(study, phase):
    lose_north(study, phase)
    study.follow_advice("run amend")

    def ends():
        study.skip(30)
        return study.client.status(study.run).ended

    if phase == "evaluation-2":
        study.until(ends)
    assert list_evaluators(study.finish()) == OTHERS
    assert study.list_charged("south", "training") == [1, 2]


def test_the_wait_ends_after_seven_days_and_the_run_can_be_resumed(study):
    lose_north(study, "training-2", "committee", evaluation={"protection": "masks"})
    study.until(lambda: "retry" not in study.reason)
    study.skip(7 * 86400)
    study.until(lambda: study.client.status(study.run).state == "failed")
    study.start("north")
    study.client.resume(study.run)
    last = study.finish().rounds[-1]
    assert list_accepted(last, "train") == list_accepted(last, "evaluate") == {*SITES}


@pytest.mark.parametrize(("mode", "number"), [("masks", 4), ("committee", 4), ("committee", 3)])
def test_a_second_charge_shortens_the_run_and_keeps_the_final_evaluation(study, mode, number):
    study.file(f"crash-{number}").touch()
    study.submit(mode, 4)
    study.approve()
    shown = study.finish()
    trained = [after for before, after in pairwise(shown.rounds) if after.model_sha256 != before.model_sha256]
    assert [list_accepted(round, "train") for round in trained] == [{*SITES}] * 2
    assert list_evaluators(shown) == {*SITES}
    assert {"run_shortened", "retry_charged"} <= {notice.code for notice in shown.notices}
    assert max(one.epsilon for one in list_charges(study.homes["north"])) <= 8


def test_the_printed_approval_lets_a_run_with_a_second_charge_finish(study):
    study.file("crash-2").touch()
    study.submit("masks", 4, privacy={"target_epsilon": 4.0})
    study.approve()
    study.until(lambda: "needs more" in find_study(study.homes["north"], study.run).waiting_reason)
    words = study.until(lambda: re.search(r"'foedus (site studies approve \w+)'", study.reason))
    result = study.command(*words[1].split(), "--home", study.homes["north"].path)
    assert result.exit_code == 0, result.output
    shown = study.finish()
    assert [list_accepted(round, "train") for round in shown.rounds] == [{*SITES}] * 4
    assert list_evaluators(shown) == {*SITES}
    assert find_study(study.homes["north"], study.run).spent_epsilon > 4


@pytest.mark.parametrize("mode", ["committee", "gossip"])
def test_an_update_that_the_disk_cannot_hold_is_charged_once(study, mode):
    study.file("no-room").touch()
    study.submit(mode, 3)
    study.approve()
    study.assert_whole()
    assert not study.file("no-room").exists()


def test_a_faulty_member_is_replaced_at_the_second_try_without_its_consent(study):
    study.hold("training-2")
    study.submit("committee", 4)
    study.approve()
    study.reach("training-2")
    study.file("flip").touch()
    study.release("training-2")
    reason = study.until(lambda: re.search(".*--replace.*", study.reason))[0]
    assert not re.search(r"member \d", reason)
    suspects = re.search(r"--replace (\w+)'.*repeat the command with (\w+)", reason).groups()
    (innocent,) = {*suspects} - {"north"}
    study.operate("roster", "sign", "--replace", innocent)
    study.approve(*SITES.keys() - {innocent})
    study.until(lambda: re.search("in round 3.*--replace", study.reason))
    study.approve(innocent)
    assert study.follow_advice("roster sign")[-1] == "north"
    shown = study.finish()
    assert list_accepted(shown.rounds[-1], "train") == list_evaluators(shown) == {*SITES}
    card = build_card(study.federation.show(study.run).to_json(), shown.rounds[-1].model_sha256)
    warnings = " ".join(card.sections["Warnings"])
    assert re.search("suspected: [^.]*north", warnings)
    assert "cost privacy budget" not in warnings


def test_a_second_study_starts_from_the_first_model_with_new_patients(study):
    study.submit("masks", 2)
    study.approve()
    study.assert_whole()
    model = study.client.fetch(study.run, "last", study.folder / "first.safetensors").path
    for number, (site, size) in enumerate(SITES.items(), 10):
        words = "ledger", "new-dataset", "risk", "second", "--home", study.folder / site
        write_patients(study.folder / site, range(1000 * number, 1000 * number + size))
        result = study.command(*words)
        assert (result.exit_code, result.stderr) == (0, "")
    study.submit("masks", 2, model)
    study.approve(*OTHERS)
    find_study(study.homes["north"], study.run)
    with study.break_resource("data"):
        result = study.command("site", "studies", "approve", study.run, "--home", study.folder / "north")
        assert "DP-SGD would count 100%" in str(result.exception)
        assert find_study(study.homes["north"], study.run).needs_decision
        study.approve("north")  # as if the data had vanished just after the command's check
        study.until(lambda: "examples cannot be read" in study.reason)
        assert not study.list_charged("south", "training")
    study.assert_whole()
    assert {one.use.dataset for one in list_charges(study.homes["north"], study.run)} == {"second"}
