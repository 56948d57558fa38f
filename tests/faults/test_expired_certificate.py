"""Sites whose certificates have expired return with one approval, in real processes driven by the command line."""

import time

import numpy as np
import pytest
from click.testing import CliRunner
from expiry import expire
from foedus.cli import root
from foedus.errors import CertificateExpired
from release_federation import MASKS, Federation, invoke, reference_model

pytestmark = [pytest.mark.faults, pytest.mark.slow]

KEPT = ("key.pem", "signing.pem", "roster-key.pub", "policy.toml", "site.toml")


def until(condition, seconds=120):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.1)


def listed(federation, index):
    return next(site for site in federation.json("server", "sites", "ls") if site["name"] == f"site-{index}")


def identity(home):
    return {name: (home / name).read_bytes() for name in KEPT}


def join_again(federation, index):
    federation.invoke("server", "sites", "revoke", f"site-{index}", "--yes")
    invitation = federation.json("server", "invite", f"site-{index}", "--approved")["invitation"]
    invoke("site", "join", invitation, "--home", str(federation.home(index)))


def test_a_waiting_masked_run_finishes_after_one_approval(tmp_path):
    with Federation(tmp_path) as federation:
        federation.start_server()
        for index in range(3):
            federation.enrol(index)
            federation.start(index)
        roster = federation.sign_roster()
        federation.finish(federation.submit_plan(MASKS, sites=3, rounds=1, seed=1))
        home = federation.home(0)
        assert federation.terminate("site-0") == 0
        expire(tmp_path / "server", home)
        before, ledger = identity(home), federation.json("ledger", "show", "--home", home)
        assert "the certificate has expired" in invoke("site", "status", "--home", home)
        run = federation.submit_plan(MASKS, sites=3, rounds=2, seed=2)

        federation.start(0)
        until(lambda: "renewal awaits approval" in invoke("site", "status", "--home", home))
        assert "active, renewal requested" in federation.invoke("server", "sites", "ls")
        doctor = CliRunner().invoke(root, ["site", "doctor", "--home", str(home)])
        assert "FAIL certificate: this site's certificate expired on" in doctor.stdout
        assert "foedus server sites approve site-0" in doctor.stdout
        assert federation.show(run).round == 0
        assert federation.json("ledger", "show", "--home", home) == ledger

        federation.invoke("server", "sites", "approve", "site-0")
        federation.finish(run)
        np.testing.assert_allclose(federation.last_model(run), reference_model(range(3), rounds=2, seed=2), atol=1e-4)
        assert identity(home) == before
        assert federation.sign_roster() == roster
        assert federation.log("site-0").count('"certificate_expired"') == 1
        until(lambda: "expired" not in invoke("site", "status", "--home", home))
        federation.invoke("ledger", "verify", "--home", home)


def test_everything_expires_while_the_server_is_down(tmp_path):
    with Federation(tmp_path, settings={"certificate_seconds": 15}) as federation:
        federation.start_server()
        federation.enrol(0)
        federation.start(0)
        until(lambda: listed(federation, 0)["connected"])
        federation.kill("server")
        until(lambda: "expired on" in federation.log("site-0"))
        assert "the server is unreachable" in federation.log("site-0")
        expire(tmp_path / "server", federation.operator)
        federation._spawn("server", [*federation.processes["server"].args])
        until(lambda: "renewal_requested" in federation.log("server"))
        with pytest.raises(CertificateExpired) as refused:
            federation.show("any")
        assert "foedus server operator --renew" in refused.value.hint
        invoke("server", "operator", tmp_path / "server", "--renew")
        assert listed(federation, 0)["renewal"] == "requested"
        federation.invoke("server", "sites", "approve", "site-0")
        run = federation.submit_plan(sites=1, rounds=1, seed=1)
        federation.finish(run)
        np.testing.assert_allclose(federation.last_model(run), reference_model([0], rounds=1, seed=1), atol=1e-5)


def test_a_revoked_site_joins_again_in_place(tmp_path):
    with Federation(tmp_path) as federation:
        federation.start_server()
        federation.enrol(0)
        roster, home = federation.sign_roster(), federation.home(0)
        expire(tmp_path / "server", home)
        before = identity(home)
        join_again(federation, 0)
        federation.start(0)
        until(lambda: listed(federation, 0)["connected"])
        assert (identity(home), federation.sign_roster()) == (before, roster)
