"""Rosters with and without names, between the current code and release 0.3.0."""

import numpy as np
import pytest
from foedus.server.api.credentials import OperatorHome
from foedus.server.config import ServerHome
from release import CURRENT, V0_3
from release_federation import Federation, reference_model

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

HOMOMORPHIC = 'protection = "homomorphic"\nevaluation = { every = 0 }'
SIGN = ("roster", "sign", "--yes", "--submitter", "operator")


def start_sites(federation, old):
    """Start three sites, of which the first runs the release."""
    for index, version in enumerate((old, CURRENT, CURRENT)):
        federation.enrol(index, version)
        policy = federation.home(index) / "policy.toml"
        policy.write_text(f'protections = ["masks", "homomorphic"]\n{policy.read_text()}')
        federation.start(index, version)


def check_run(federation, settings, seed):
    run = federation.submit_plan(settings, sites=3, rounds=1, seed=seed)
    federation.finish(run)
    np.testing.assert_allclose(federation.last_model(run), reference_model(range(3), rounds=1, seed=seed), atol=1e-4)


def test_released_sites_and_operators_work_with_a_roster_that_has_names(tmp_path, caplog):
    pytest.importorskip("tenseal")
    old = V0_3.export()
    with Federation(tmp_path) as federation:
        federation.start_server()
        start_sites(federation, old)
        federation.add_host("host")
        roles = federation.json(*SIGN, "--role", "host=host")["roles"]
        assert federation.list_members() == roles == {"host": "host", **{f"site-{n}": "site" for n in range(3)}}
        check_run(federation, HOMOMORPHIC, seed=1)  # the released site takes a key only from a verified submitter
        assert "does not name its members" not in caplog.text

        federation.operator_version = old
        shown = federation.json("roster", "show")
        assert (shown["signed_by_you"], shown["submitters_signed_by_you"]) == (True, True)
        federation.json(*SIGN, "--version", 2)
        federation.operator_version = CURRENT
        assert federation.list_members() == {}
        known = OperatorHome(federation.operator).known_members
        copy = known.rename(tmp_path / "copy")  # as at a submitter who has never seen names
        check_run(federation, HOMOMORPHIC, seed=2)
        assert "roster 2 does not name its members" in caplog.text
        copy.rename(known)
        assert federation.json(*SIGN)["roles"] == roles  # from the operator's own copy


def test_a_released_server_gets_a_roster_without_names(tmp_path, caplog):
    pytest.importorskip("tenseal")
    old = V0_3.export()
    with Federation(tmp_path) as federation:
        home = ServerHome(tmp_path / "server")
        home.database.unlink()  # the release cannot open the current schema
        create = (
            "import pathlib, sys; from foedus.server.database import Store; Store(pathlib.Path(sys.argv[1])).close()"
        )
        old.python("-c", create, home.database)
        old.python("-m", "foedus", "server", "operator", home.folder)
        federation.environment = old.environment
        federation.start_server()
        start_sites(federation, old)
        assert federation.json(*SIGN)["roles"] == {}
        assert not federation.json(*SIGN)["signed"]
        check_run(federation, HOMOMORPHIC, seed=1)
        assert "roster 1 does not name its members" in caplog.text
