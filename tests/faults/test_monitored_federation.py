"""A slow site, a throttled link and GPU faults appear in the metrics of real processes."""

import json
import re
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml
from failover_task import ENTRY, make
from foedus.simulations.local import FOEDUS
from plain_runs import OpenFederation, plain_plan
from scraping import Prometheus, build_mock_nvml, get, scrape, wait_for
from services import find_program, reserve_port

pytestmark = pytest.mark.slow

DEPLOY = Path(__file__).parents[2] / "deploy"
STRAGGLING, MISSED = "foedus_site_straggler_seconds_total", "foedus_site_missed_updates_total"
LINK = "foedus_site_link_bytes_per_second"
SITES = ("anna", "ben", "cleo", "dora")
SIZE, THROTTLED = 250_000, 250_000  # a model of 1 MB, and bytes per second


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def add_site(federation, index, size=1000, settings=""):
    parameters = {"index": index, "folder": str(federation.folder), "size": size}
    home = federation.add_site(SITES[index], ENTRY, parameters, policy={"peers": {"*": "any"}})
    home.config.write_text(settings + home.config.read_text())
    return home


def submit(federation, size=1000, seed=0, **keys):
    values = {"name": "monitored", "task": "toy", "rounds": 1, "training": {"steps": 1}, "cohort": {"minimum": 4}}
    return federation.submit(plain_plan(**values | keys), make(size=size).initial(seed))


def load_rules():
    """Return the shipped rules with windows of ten seconds and no delay."""
    files = [yaml.safe_load(path.read_text()) for path in DEPLOY.glob("*alerts.yml")]
    rules = [rule for file in files for group in file["groups"] for rule in group["rules"]]
    return [{"alert": rule["alert"], "expr": rule["expr"].replace("[1h]", "[10s]")} for rule in rules]


def test_prometheus_sees_a_slow_site_and_a_throttled_link(tmp_path, stack, proxies):
    promtool = find_program("promtool")
    federation = stack.enter_context(OpenFederation(tmp_path, environment=build_mock_nvml(tmp_path)))
    federation.start_server()
    port, site_port = federation.web_port, reserve_port(stack)
    proxy = stack.enter_context(proxies.Proxy(federation.port))
    homes = [add_site(federation, 0, SIZE, f'web = "127.0.0.1:{site_port}"\n')]
    homes += [add_site(federation, index, SIZE) for index in (1, 2, 3)]
    homes[1].config.write_text(homes[1].config.read_text().replace(f":{federation.port}", f":{proxy.port}"))
    for site in SITES:
        federation.start_site(site)
    prometheus = stack.enter_context(Prometheus([port, site_port], load_rules()))

    (hold := tmp_path / "hold-0-1").touch()
    run = submit(federation, SIZE)

    def list_firing(alert):
        return [labels["site"] for labels in prometheus.query(f'ALERTS{{alertname="{alert}",alertstate="firing"}}')]

    wait_for(lambda: list_firing("FoedusSiteStraggles") == ["anna"])
    assert scrape(site_port, "foedus_site_training") == {"anna": 1}
    hold.unlink()
    assert federation.wait(run).state == "finished"
    assert scrape(site_port, "foedus_site_training") == {"anna": 0}

    proxy.bytes_per_second, before = THROTTLED, scrape(port, STRAGGLING)
    assert federation.wait(submit(federation, SIZE, seed=1)).state == "finished"
    for direction in ("up", "down"):
        wait_for(lambda: scrape(port, LINK, direction=direction)["ben"] < 1.25 * THROTTLED)  # noqa: B023
        rates = scrape(port, LINK, direction=direction)
        assert min(rates, key=rates.get) == "ben"
        assert rates["ben"] > THROTTLED / 4
    delays = {site: seconds - before[site] for site, seconds in scrape(port, STRAGGLING).items()}
    assert max(delays, key=delays.get) == "ben"
    wait_for(lambda: not list_firing("FoedusSiteStraggles"))

    for each in (port, site_port):
        page = get(each, "/metrics")[1]
        done = subprocess.run([promtool, "check", "metrics"], input=page, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
    assert "foedus_gpu" not in get(port, "/metrics")[1]
    boards = [json.loads(path.read_text()) for path in DEPLOY.glob("*grafana.json")]
    queries = [target["expr"] for board in boards for panel in board["panels"] for target in panel["targets"]]
    for query in [*queries, *(rule["expr"] for rule in load_rules())]:
        prometheus.query(query)
        assert [name for name in re.findall(r"foedus_\w+", query) if not prometheus.query(name)] == []

    revoke = [*FOEDUS, "server", "sites", "revoke", "ben", "--yes", "--operator", federation.operator]
    subprocess.run(revoke, check=True)
    assert 'site="ben"' not in get(port, "/metrics")[1]


def test_every_mode_names_its_straggler(tmp_path, stack):
    federation = stack.enter_context(OpenFederation(tmp_path))
    federation.start_server()
    for index, site in enumerate(SITES):
        add_site(federation, index)
        federation.start_site(site)
    federation.sign_roster()
    port, hold = federation.web_port, tmp_path / "hold-2-1"
    gossip = {"coordinator": "gossip", "gossip": {"topology": "ring"}}
    committee = {"protection": "committee", "aggregator": {"name": "median", "f": 1}}
    for seed, mode in enumerate([{"protection": "masks"}, committee, gossip]):
        hold.touch()
        run = submit(federation, seed=seed, **mode)

        def measure_growth():
            """Return the sites whose counter grows between two scrapes."""
            first = scrape(port, STRAGGLING)
            return [site for site, seconds in scrape(port, STRAGGLING).items() if seconds > first[site]]

        wait_for(lambda: (tmp_path / f"trained-{run}-2").exists() and measure_growth() == ["cleo"])  # noqa: B023
        hold.unlink()
        assert federation.wait(run).state == "finished"
        assert measure_growth() == []

    hold.touch()
    run = submit(federation, seed=9, cohort={"minimum": 4, "quorum": 3, "round_seconds": 10})
    assert federation.wait(run).state == "finished"
    assert scrape(port, MISSED) == {"anna": 0, "ben": 0, "cleo": 1, "dora": 0}


def test_a_site_exports_its_gpus_through_driver_faults(tmp_path, stack):
    federation = stack.enter_context(OpenFederation(tmp_path, environment=build_mock_nvml(tmp_path)))
    federation.start_server()
    port, fault = reserve_port(stack), tmp_path / "nvml-fault"
    add_site(federation, 0, settings=f'web = "127.0.0.1:{port}"\n')
    fault.write_text("18")  # the driver was upgraded without a reboot
    federation.start_site("anna")
    wait_for(lambda: get(port, "/readyz")[0] == 200)

    def read(name):
        return scrape(port, f"foedus_gpu_{name}", "gpu")

    assert (scrape(port, "foedus_gpu_query_failed"), read("memory_total_bytes")) == ({"anna": 1}, {})
    assert federation.log("anna").count("version mismatch") == 1

    fault.unlink()
    assert scrape(port, "foedus_gpu_query_failed") == {"anna": 0}
    assert read("utilisation_ratio") == {"0": 0.87, "1": 0}
    assert read("memory_used_bytes") == {"0": 60 << 30, "1": 1 << 30, "2": 1 << 30}
    assert read("memory_total_bytes") == dict.fromkeys("012", 80 << 30)

    fault.write_text("15")
    assert (scrape(port, "foedus_gpu_query_failed"), read("utilisation_ratio")) == ({"anna": 1}, {"0": 0.87})
    assert "GPU 1: GPU is lost" in federation.log("anna")

    federation.kill("server")
    wait_for(lambda: get(port, "/readyz")[0] == 503)
    assert scrape(port, "foedus_site_connected") == {"anna": 0}
    assert federation.terminate("anna") == 0
