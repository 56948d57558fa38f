"""Attestation between real processes, set up with the commands of the guide. Each site has its own swtpm."""

import asyncio
import json
import subprocess
import sys
from contextlib import ExitStack

import failover_task
import numpy as np
import pytest
from dashboards import open_dashboard
from foedus.client_sdk.tasks.entry import code_sha256
from foedus.errors import FoedusError
from foedus.models.modelfile import ModelFile
from release_federation import COMMITTEE, GOSSIP, MASKS, QUERY, Federation, invoke, reference_committee, reference_model
from server_pair import Trial, average_by_definition, open_pair
from software_tpm import BOOT, SoftwareTpm, Vendor, compute_pcrs

pytestmark = pytest.mark.slow


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def fed(tmp_path, stack):
    fed = stack.enter_context(Federation(tmp_path))
    fed.start_server()
    return fed


def append(path, text):
    path.write_text(path.read_text() + text)


def configure(home, settings):
    append(home / "site.toml", "\n[attestation]\n" + "".join(f'{key} = "{value}"\n' for key, value in settings.items()))


def restart_server(fed, appended=""):
    fed.kill("server")
    append(fed.folder / "server" / "server.toml", appended)
    fed.start_server()


def require_attestation(fed, vendor):
    reference = invoke("site", "attestation", "--home", fed.home(0), "--name", "image-1")
    restart_server(fed, f'\n[attestation]\nroots = """\n{vendor.pem}"""\n{reference}')


def wait_for_results(fed, *expected):
    def find():
        sites = sorted(fed.client.sites(), key=lambda site: site.name)
        settled = all(site.connected == (site.attestation == "verified") for site in sites)
        return sites if settled and tuple(site.attestation for site in sites) == expected else None

    return Trial(fed).until(find, f"the results {expected}")


def run_doctor(home):
    command = [sys.executable, "-m", "foedus", "site", "doctor", "--home", home, "--json"]
    findings = json.loads(subprocess.run(command, capture_output=True, check=False).stdout)["data"]
    return next(finding for finding in findings if finding["name"] == "attestation")


def test_attested_sites_train_and_answer_queries(fed, stack):
    root = Vendor.create()
    issuer = Vendor.create("Issuing CA", root)
    for index in range(5):
        fed.enrol(index)
        tpm = stack.enter_context(SoftwareTpm())
        if index < 2:
            settings = tpm.provision_attestation_key(root)
        else:
            (fed.home(index) / "issuer.pem").write_text(issuer.pem)
            settings = tpm.provision_endorsement_key(issuer, persistent=index == 2) | {"intermediates": "issuer.pem"}
        configure(fed.home(index), settings)
    fed.sign_roster()
    require_attestation(fed, root)
    for index in range(5):
        fed.start(index)
    assert {site.attestation_detail for site in wait_for_results(fed, *["verified"] * 5)} == {"image-1"}

    plain = fed.submit_plan(sites=5, rounds=6, seed=1)
    fed.wait(plain, lambda run: len(run.rounds) >= 2)
    restart_server(fed)
    fed.finish(plain)
    np.testing.assert_allclose(fed.last_model(plain), reference_model(range(5), rounds=6, seed=1), atol=1e-6)
    wait_for_results(fed, *["verified"] * 5)
    fed.json("site", "model", plain, "--out", fed.folder / "own.safetensors", "--home", fed.home(3))
    np.testing.assert_array_equal(
        ModelFile.open(fed.folder / "own.safetensors").read().trainable_D, fed.last_model(plain)
    )

    for seed, settings, expected in (
        (2, MASKS, reference_model(range(5), rounds=1, seed=2)),
        (3, COMMITTEE, reference_committee(rounds=1, seed=3)),
    ):
        fed.finish(run := fed.submit_plan(settings, sites=5, rounds=1, seed=seed))
        np.testing.assert_allclose(fed.last_model(run), expected, atol=1e-3)
    fed.finish(fed.submit_plan(GOSSIP, sites=5, rounds=2, seed=4))
    assert "24.5" in json.dumps(fed.run_query())  # the mean of the ages 0 to 49


def test_sites_that_differ_are_refused_until_the_operator_allows_them(fed, stack):
    vendor = Vendor.create()
    machines = [
        (BOOT, vendor),
        (BOOT, vendor),
        (BOOT | {4: "another loader"}, vendor),
        (BOOT, Vendor.create("Unknown")),
    ]
    for index, (boot, issuer) in enumerate(machines):
        fed.enrol(index)
        configure(fed.home(index), stack.enter_context(SoftwareTpm(boot)).provision_endorsement_key(issuer))
    fed.enrol(4)  # without a TPM
    append(fed.home(1) / "toy.py", "# changed\n")
    invoke("site", "approve", "--yes", "--home", fed.home(1))
    require_attestation(fed, vendor)
    for index in range(5):
        fed.start(index)
    sites = wait_for_results(fed, "verified", *["refused"] * 4)
    listed = fed.invoke("server", "sites", "ls")
    for index, cause in enumerate(("code of task toy", "PCR 4", "'CN=Unknown' is unknown", "sent no quote"), 1):
        assert cause in sites[index].attestation_detail
        assert cause in listed
        Trial(fed).until(
            lambda: cause in (fed.json("site", "status", "--home", fed.home(index))["connection_problem"] or ""),  # noqa: B023
            "the site's own report",
        )
    assert [run_doctor(fed.home(index))["ok"] for index in (0, 2, 4)] == [True, False, False]

    async def read_dashboard():
        async with open_dashboard(fed.operator) as dashboard:
            return await dashboard.read("sites")

    assert "site-0 verified image-1 site-1 refused the site matches no reference" in asyncio.run(read_dashboard())

    fed.sign_roster()
    (fed.folder / "query.toml").write_text(f"deadline_seconds = 1{QUERY}")
    with pytest.raises(FoedusError, match=r"site-1, site-2, site-3, site-4 \(attestation refused"):
        fed.json("analytics", "run", fed.folder / "query.toml")

    fed.finish(run := fed.submit_plan(sites=1, rounds=2, seed=1))
    np.testing.assert_allclose(fed.last_model(run), reference_model([0], rounds=2, seed=1), atol=1e-6)
    assert [index for index in range(5) if (fed.home(index) / "trained-rounds").exists()] == [0]
    restart_server(fed, invoke("site", "attestation", "--home", fed.home(1), "--name", "image-2"))
    sites = wait_for_results(fed, "verified", "verified", *["refused"] * 3)
    assert [site.attestation_detail for site in sites[:2]] == ["image-1", "image-2"]


def test_a_connected_site_does_not_run_code_that_has_changed_since_its_quote(fed, stack):
    vendor = Vendor.create()
    for index in range(5):
        fed.enrol(index)
        configure(fed.home(index), stack.enter_context(SoftwareTpm()).provision_attestation_key(vendor))
    fed.sign_roster()
    require_attestation(fed, vendor)
    for index in range(5):
        fed.start(index)
    wait_for_results(fed, *["verified"] * 5)
    append(fed.home(2) / "toy.py", f"open({str(fed.folder / 'executed')!r}, 'w').close()\n")
    invoke("site", "approve", "--yes", "--home", fed.home(2))
    run = fed.submit_plan(sites=5, rounds=1, seed=1)
    fed.wait(run, lambda run: "so that it attests the new code" in str(run))
    with pytest.raises(FoedusError):
        fed.run_query()
    assert "the code of [records] has changed" in fed.log("server")
    assert not (fed.folder / "executed").exists()


def test_sites_attest_again_to_the_standby_that_takes_over(tmp_path, stack, database_url, storage_url):
    vendor = Vendor.create()
    reference = {
        "name": "image-1",
        "pcrs": compute_pcrs(),
        "tasks": {"toy": code_sha256(failover_task.ENTRY, tmp_path)},
    }
    settings = {"roots": vendor.pem, "references": [reference]}
    pair = stack.enter_context(open_pair(tmp_path, database_url, storage_url, attestation=settings))
    pair.start("server")
    pair.start("standby")
    pair.num_sites, pair.size = 2, 3_000_000  # large enough for the streams of the transfer service
    for index in range(2):
        parameters = {"index": index, "folder": str(tmp_path), "size": pair.size}
        home = pair.fed.add_site(f"s{index}", failover_task.ENTRY, parameters)
        configure(home.path, stack.enter_context(SoftwareTpm()).provision_endorsement_key(vendor))
    pair.start_sites()
    with pair.in_mid_round() as run:
        pair.destroy("server")
    expected = average_by_definition(failover_task.make(size=pair.size).initial(0).trainable_D, 2)
    np.testing.assert_allclose(pair.finish(run), expected, atol=1e-6)
    assert pair.count_logged("standby", "attestation_verified") == 2
