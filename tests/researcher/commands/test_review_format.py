"""The output of a dry run groups equal objections, and shows the sites' texts as text."""

import pytest
from foedus.errors import Objection
from foedus.researcher.commands.review_format import format_review, get_exit_status
from foedus.server.api.results import RunReview, SiteReview
from plain_runs import plain_plan

PLAN = plain_plan(name="study", task="toy", rounds=1, training={"epochs": 1}).model_dump(mode="json")
PLAIN = Objection("policy/protection", "it requires secure aggregation", "protections", 'set protection = "auto"')
FEW = Objection("policy/size", "the round is too small", "smallest_cohort", "add sites", "sites", 6)
APPROVAL = Objection("study/approval", "the study awaits approval", remedy="approval")
SILENT = Objection("policy/evaluate", "it does not evaluate", "evaluate", scope="evaluation")


def make_review(state, reason="", **sites):
    answers = tuple(
        SiteReview(site=site, absence=answer, objections=(), metrics="", has_budget=False)
        if isinstance(answer, str)
        else SiteReview(site=site, absence="", objections=answer, metrics="private", has_budget=True)
        for site, answer in sites.items()
    )
    return RunReview(state=state, reason=reason, sites=answers, plan=PLAN, privacy="", notices=())


def test_each_objection_appears_once_with_its_sites_key_and_fix():
    reason = f"2 of 3 refused: anna, bert ({PLAIN})"
    text = format_review(make_review("refused", reason, anna=(PLAIN,), bert=(FEW, PLAIN), cleo=(SILENT,)))
    assert text.count(PLAIN.reason) == 1
    paragraphs = {lines[0]: " ".join(lines[1:]).split() for lines in map(str.splitlines, text.split("\n\n"))}
    expected = f"reason {PLAIN.reason} key protections fix {PLAIN.fix}"
    assert paragraphs["Objection of anna, bert to the study:"] == expected.split()
    assert paragraphs["Objection of bert to the study:"][-6:] == ["until", "a", "round", "has", "6", "sites"]
    assert "Objection of cleo to the evaluation:" in paragraphs
    assert "study would be refused: 2 of 3 refused\n" in text


def test_a_reason_keeps_a_fix_that_no_objection_repeats():
    reason = "a sum of the other sites would reveal their updates: start from another model"
    assert reason in format_review(make_review("refused", reason, anna=(PLAIN,)))


def test_the_verdict_names_who_is_awaited_left_out_or_unknown():
    text = format_review(
        make_review("waiting", anna=(APPROVAL,), bert=(APPROVAL, PLAIN), cleo="not connected", dora=())
    )
    assert "will wait for anna; it would run without bert; cleo could still refuse it" in text
    assert "no review: not connected" in text


@pytest.mark.parametrize(
    ("state", "status"), [("accepted", 0), ("waiting", 0), ("blocked", 1), ("refused", 5), ("of a later release", 1)]
)
def test_exit_status(state, status):
    assert get_exit_status(make_review(state)) == status


def test_a_site_cannot_add_lines_or_control_codes():
    text = "\x1b[2J\rstudy would start\nstudy would start\u202e"
    output = format_review(make_review("blocked", text, anna=(Objection("x", text, text, text),), bert=text))
    assert output.replace("\n", "").isprintable()
    assert not any(line.startswith("study would start") for line in output.splitlines())
