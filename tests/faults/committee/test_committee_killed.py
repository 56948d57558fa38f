"""Committee runs of real processes survive SIGKILL of the server, a member or a site, and give the same model."""

import sqlite3
from contextlib import closing

import committee_task as reference
import numpy as np
import pytest
from committee_federation import make_plan
from committee_task import assert_close, follow, initial_model, list_trained

pytestmark = [pytest.mark.faults, pytest.mark.slow]


def enrol(trial, count, members=(), scales=None):
    for index in range(count):
        parameters = {"index": index, "folder": str(trial.toy), "scale": (scales or {}).get(index, 1.0)}
        trial.fed.add_site(f"s{index}", reference.ENTRY, parameters)
    names = [f"s{index}" for index in members]
    trial.fed.sign_roster(names[:4], names[4:])
    return [f"s{index}" for index in range(count)]


def count_events(trial, name, run):
    with closing(sqlite3.connect(trial.folder / "server/state/foedus.db")) as db:
        sql = "SELECT count(*) FROM events WHERE name = ? AND json_extract(fields, '$.run') = ?"
        return db.execute(sql, (name, run)).fetchone()[0]


def trained(trial, run, count):
    return [list_trained(trial.toy, index, run) for index in range(count)]


@pytest.mark.parametrize(("rule", "count"), [("krum", 5), ("bulyan", 7), ("trimmed-mean", 3)])
def test_fewest_site_processes_with_default_policies(trial, secure, rule, count):
    """The last site attacks. With three sites, the server is the fourth member."""
    scales = {count - 1: -100.0}
    for site in enrol(trial, count, scales=scales):
        trial.fed.start_site(site)
    run = trial.fed.submit(make_plan(rule, rounds=2), initial_model())
    trial.finished(run, seconds=240)
    expected = follow(getattr(reference, rule.replace("-", "_")), 1, range(count), (1, 2), scales=scales)
    assert_close(trial.model(run), expected)
    assert secure.attempts(trial, run) == [1, 1]
    assert count_events(trial, "committee_job_failed", run) == 0


class MortalServer:
    """Three sites in one process, and a server that is the fourth member and dies at a chosen step."""

    def __init__(self, trial, secure):
        self.trial, self.server = trial, secure.Mortal(trial)
        self.server.start_server()
        secure.start_together(trial, enrol(trial, 3))
        self.undisturbed = self.finish(self.submit())
        self.steps = self.server.steps()

    def submit(self, dies_at=0):
        self.server.server_dies_at(dies_at)
        return self.trial.fed.submit(make_plan(evaluation={"every": 0}), initial_model())

    def finish(self, run):
        self.trial.finished(run)
        assert trained(self.trial, run, 3) == [[1]] * 3
        return self.trial.model(run)

    def survives(self, step):
        run = self.submit(step)
        self.server.dies("server")
        self.server.start_server()
        np.testing.assert_array_equal(self.finish(run), self.undisturbed, err_msg=self.steps[step - 1])


@pytest.fixture(scope="module")
def mortal(module_trial, secure, tmp_path_factory):
    return MortalServer(module_trial(tmp_path_factory.mktemp("committee")), secure)


@pytest.mark.sample
def test_server_killed_between_the_result_and_the_commit(mortal, secure):
    assert_close(mortal.undisturbed, follow(reference.trimmed_mean, 1, range(3), (1,)))
    mortal.survives(secure.numbered(mortal.steps, "recording a committee job", "after")[-1])


@pytest.mark.timeout(1500)
def test_server_killed_at_every_transaction_of_a_round(mortal, secure):
    (first,), (last,) = (secure.numbered(mortal.steps, name, "after") for name in ("opening round", "committing round"))
    steps = [step for step in secure.numbered(mortal.steps, "", "after") if first <= step <= last]
    assert len(steps) >= 15
    for step in steps:
        mortal.survives(step)


class MortalSites:
    """Six sites, of which s0 to s3 are the only candidates. s0 and s5 are processes of their own."""

    def __init__(self, trial, secure):
        self.trial, self.secure = trial, secure
        trial.fed.start_server()
        sites = enrol(trial, 6, members=range(4))
        secure.start_together(trial, sites[1:5])
        trial.start("s0", "s5")
        secure.connected(trial, *sites)
        self.undisturbed = self.finish(self.submit())

    def submit(self):
        return self.trial.fed.submit(make_plan(cohort={"minimum": 6}, evaluation={"every": 0}), initial_model())

    def finish(self, run):
        self.trial.finished(run, seconds=120)
        assert trained(self.trial, run, 6) == [[1]] * 6
        return self.trial.model(run)


@pytest.fixture(scope="module")
def six(module_trial, secure, tmp_path_factory):
    return MortalSites(module_trial(tmp_path_factory.mktemp("six")), secure)


@pytest.mark.parametrize("site", ["s0", "s5"], ids=["member", "contributor"])
@pytest.mark.parametrize(
    ("event", "count"),
    [("round_uploads_fixed", 1), ("committee_stage_opened", 2), ("round_uploads_fixed", 2)],
    ids=["range-job", "update-upload", "update-job"],
)
def test_site_killed_and_restarted(six, site, event, count):
    """With four candidates the round must wait for the member, which has to remember its key."""
    trial, run = six.trial, six.submit()
    trial.until(lambda: count_events(trial, event, run) >= count, event, poll_seconds=0.002)
    trial.fed.kill(site)
    trial.start(site)
    np.testing.assert_array_equal(six.finish(run), six.undisturbed)
    six.secure.connected(trial, site)
