"""The lines that ``foedus run watch`` prints for a sequence of events."""

from foedus.protos.v1 import operations_pb2 as pb
from foedus.server.api.messages import read_event
from foedus.server.commands.run_lines import WatchLines
from loopback import plan


def format_events(events, notices=()):
    settings = plan(rounds=3, evaluation={"every": 2}).model_dump_json()
    run, lines = pb.Run(state="running", plan_json=settings, notices=notices), WatchLines()
    return [line for event in events for line in lines.format(read_event(pb.RunEvent(run=run, **event)))]


def test_each_round_has_one_line_also_if_its_evaluation_is_late():
    events = [
        {"name": "round_opened", "round": 1, "detail": "a, b"},
        {"name": "update_accepted", "round": 1, "site": "a"},
        {"name": "round_committed", "round": 1, "metrics": {"loss": 0.5}},
        {"name": "round_closed", "round": 2, "detail": "absent: b"},
        {"name": "round_committed", "round": 2, "metrics": {"loss": 0.4}},
        {"name": "round_committed", "round": 3},
        {"name": "round_evaluated", "round": 2, "metrics": {"auc": 0.8, "pooled/auc": 0.7}, "detail": "averaged"},
        {"name": "round_evaluated", "round": 3},
    ]
    assert format_events(events) == [
        "round 1/3  training: loss=0.5",
        "round 2/3  auc=0.8  absent: b",
        "round 3/3  no evaluation metrics",
    ]


def test_private_metrics_are_marked_as_noisy():
    event = {"name": "round_evaluated", "round": 2, "metrics": {"auc": 0.8}, "detail": "private (noisy), averaged"}
    assert format_events([event]) == ["round 2/3  auc=0.8  (noisy)"]


def test_a_shrinking_wait_is_printed_at_its_start_and_for_the_last_site():
    reasons = [f"waiting for {sites} (approval pending)" for sites in ("a, b, c", "a, b", "a")]
    reasons.append("waiting for a (reviewing the study)")
    assert format_events({"name": "run_waiting", "detail": reason} for reason in reasons) == [reasons[0], reasons[2]]


def test_problems_are_printed_once_and_notes_never():
    events = [
        {"name": "run_waiting", "detail": "waiting for b (approval pending)"},
        {"name": "study_reviewed", "site": "a", "detail": "SiteVeto: no"},
        {"name": "work_refused", "site": "a", "detail": "SiteVeto: no"},
    ]
    notices = [{"code": "x", "level": "info", "text": "fine"}, {"code": "y", "level": "warning", "text": "act\nnow"}]
    waiting, warning, refusal = format_events(2 * events, notices)
    assert (waiting, warning) == ("waiting for b (approval pending)", r"warning: act\nnow")
    assert refusal.endswith("work refused  a  SiteVeto: no")


def test_an_objection_that_sites_send_one_by_one_is_one_warning():
    reason = "waiting for a, b (approval pending); there are also objections from {} (BudgetExhausted: none is left)"
    warning, advice = format_events({"name": "run_waiting", "detail": reason.format(who)} for who in ("a", "a, b"))
    assert warning.startswith("warning:")
    assert warning.endswith("a (BudgetExhausted: none is left)")
    assert "foedus run stop" in advice
