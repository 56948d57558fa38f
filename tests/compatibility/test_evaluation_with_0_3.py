"""Dry runs and runs that only evaluate, with sites or a server of release 0.3.0."""

import time

import pytest
from foedus.errors import ConfigError, VersionMismatch
from foedus.server.config import ServerHome
from release import CURRENT, V0_1, V0_3
from release_federation import Federation
from release_task import task_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PLAN = {"rounds": 1, "training": {"steps": 1}}


def test_released_sites_evaluate_but_give_no_review(tmp_path):
    versions = [V0_1.export(), V0_3.export(), CURRENT]
    with Federation(tmp_path) as federation:
        federation.start_server()
        for index, version in enumerate(versions):
            federation.enrol(index, version)
            federation.start(index, version)
        client, task = federation.client, task_for(index=0)
        while sum(site.connected for site in client.sites()) < 3:
            time.sleep(0.1)
        review = client.review(PLAN, task)
        assert review.state == "accepted"
        assert ["cannot review" in site.absence for site in review.sites] == [True, True, False]

        run = client.wait(client.evaluate(task.initial(7), "toy"), 120)
        assert (run.reason, run.metrics) == ("", {"loss": pytest.approx(0.7)})
        assert [part.verdict for part in run.rounds[0].participations] == ["accepted"] * 3
        assert not list(tmp_path.glob("site-*/trained-rounds"))
        assert client.wait(client.submit(PLAN, task), 120).rounds[0].num_sites == 3


def test_a_released_site_that_could_never_approve_is_named_at_submission(tmp_path):
    with Federation(tmp_path) as federation:
        federation.start_server()
        federation.enrol(0, V0_3.export())
        policy = federation.home(0) / "policy.toml"
        policy.write_text(f"approve_studies = true\n{policy.read_text()}")
        federation.start(0, V0_3.export())
        while not any(site.connected for site in federation.client.sites()):
            time.sleep(0.1)
        with pytest.raises(ConfigError, match="cannot be approved at site-0"):
            federation.client.evaluate(task_for(index=0).initial(0), "toy")


def test_a_released_server_is_named_as_the_cause_and_gets_no_run(tmp_path):
    release = V0_3.export()
    with Federation(tmp_path) as federation:
        home = ServerHome(tmp_path / "server")
        home.database.unlink()  # the release cannot open the current schema
        create = (
            "import pathlib, sys; from foedus.server.database import Store; Store(pathlib.Path(sys.argv[1])).close()"
        )
        release.python("-c", create, home.database)
        release.python("-m", "foedus", "server", "operator", home.folder)
        federation.environment = release.environment
        federation.start_server()
        client, task = federation.client, task_for(index=0)
        with pytest.raises(VersionMismatch, match="too old for a dry run"):
            client.review(PLAN, task)
        with pytest.raises(VersionMismatch, match="too old for a run that only evaluates"):
            client.evaluate(task.initial(0), "toy")
        assert client.runs() == []
