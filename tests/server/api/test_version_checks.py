"""A client submits and signs nothing for a server of another minor version, and the site list says who must upgrade."""

from pathlib import Path

import pytest
from dashboards import open_dashboard
from foedus import __version__
from foedus.errors import UpgradeRequired
from foedus.extensions.no_code.plan import TabularPlan
from foedus.extensions.no_code.submission import submit_tabular
from foedus.models.modelfile import write_model
from foedus.protos.v1 import operations_pb2
from foedus.server.api import operator
from foedus.server.api.queries import run_query
from foedus.server.api.review import ask_for_review
from foedus.server.api.stub import require_same_version
from foedus.server.commands.roster_signing import draft
from loopback import loopback, plan, toy_model
from query_federation import asked
from shell import Shell
from stub_calls import amend, extend

TABULAR = {"name": "t", "tabular": {"target": "y", "features": ["x"], "model": "linear"}}
REQUESTS = {
    "submit": lambda stub: operator.submit(stub, plan(), Path("model.safetensors")),
    "review": lambda stub: ask_for_review(stub, operations_pb2.ReviewRunRequest()),
    "extend": lambda stub: extend(stub, "run", 1),
    "amend": lambda stub: amend(stub, "run", quorum=2),
    "query": lambda stub: run_query(stub, asked({"kind": "count", "column": "age"})),
    "tabular": lambda stub: submit_tabular(stub, TabularPlan(**TABULAR)),
    "roster": lambda stub: draft(stub, None, b""),
}


class Server:
    """Has no call but ``Status``."""

    def __init__(self, version):
        self.version = version

    async def Status(self, request):  # noqa: N802
        return operations_pb2.StatusReply(version=self.version)


@pytest.mark.parametrize("request_name", REQUESTS)
@pytest.mark.parametrize(("version", "behind"), [("0.7.0", "the server"), ("99.0.0", "this client")])
async def test_nothing_is_sent_to_a_server_of_another_version(request_name, version, behind, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_model(tmp_path / "model.safetensors", toy_model())
    with pytest.raises(UpgradeRequired, match=f"the server runs foedus {version} .* so {behind} must upgrade"):
        await REQUESTS[request_name](Server(version))


async def test_patch_versions_mix():
    assert await require_same_version(Server(f"{__version__.rpartition('.')[0]}.99")) is None


async def test_the_site_list_says_who_must_upgrade(tmp_path):
    async with loopback(tmp_path) as local, open_dashboard(local.home.operator) as dashboard:
        await local.site("current").connect()
        with pytest.raises(UpgradeRequired):
            await local.site("late").connect(version="0.7.0")
        shell = Shell(tmp_path, local.home.operator)
        out, err = await shell.run("server", "sites", "ls")
        members = {one["name"]: one for one in await shell.json("server", "sites", "ls")}
        page = await dashboard.read("sites")
    sentence = members["late"]["must_upgrade"]
    assert "late must upgrade" in sentence
    assert (members["late"]["version"], members["current"]["must_upgrade"]) == ("0.7.0", "")
    assert out.count("active, other version 0.7.0") == 1
    assert err == f"{sentence}\n"
    assert page.count(f"upgrade needed {sentence}") == 1
