"""The Helm chart, rendered by Helm and validated by a real Kubernetes API server."""

import json
import os
import subprocess
import time
import tomllib
import urllib.request
from contextlib import ExitStack, suppress
from pathlib import Path

import foedus
import pytest
import yaml
from api_server import ApiServer, Etcd
from foedus.server.config import ServerConfig
from foedus.simulations.local import FOEDUS
from https_proxies import is_listening, read_example, write_certificate
from services import Service, find_program, reserve_port

pytestmark = pytest.mark.middle

CHART = Path(__file__).resolve().parents[2] / "deploy" / "helm" / "foedus"
REQUIRED = {
    "federation": "hospitals",
    "addresses": ["a.example.org:8443", "b.example.org:443"],
    "secret": "foedus-home",
    "image": {"repository": "registry.example.org/foedus"},
}
EVERYTHING = {
    **REQUIRED,
    "addresses": ["192.0.2.1:30443", "[2001:db8::1]:30444"],
    "image": {"repository": "foedus", "tag": "1.10", "pullPolicy": "Always", "pullSecrets": [{"name": "registry"}]},
    "service": {"type": "NodePort", "annotations": [{"example.org/zone": "a"}, {"example.org/zone": "b"}]},
    "extraConfig": 'log_level = "debug"\n[limits]\ncalls_per_second = 500\n',
    "drainSeconds": 300,
    "separateNodes": False,
    "networkPolicy": {"metricsFrom": [{"namespaceSelector": {"matchLabels": {"name": "monitoring"}}}]},
    "serviceAccountName": "storage",
    "extraEnv": [{"name": "PGSSLROOTCERT", "value": "/etc/database/ca.pem"}],
    "extraVolumes": [{"name": "database", "configMap": {"name": "database-ca"}}],
    "extraVolumeMounts": [{"name": "database", "mountPath": "/etc/database"}],
    "podAnnotations": {"prometheus.io/scrape": "true"},
    "nodeSelector": {"pool": "servers"},
    "tolerations": [{"key": "dedicated", "operator": "Exists"}],
}
INTERNAL = {**REQUIRED, "service": {"type": "ClusterIP"}, "networkPolicy": {"enabled": False}, "user": "auto"}
TUNNELLED = REQUIRED | yaml.safe_load(read_example("values.yaml"))
MIXED = {**REQUIRED, "addresses": ["a.example.org:443", "wss://B.example.org:444"]}


def run_template(values):
    command = [find_program("helm"), "template", "fed", CHART, "--values=-"]
    return subprocess.run(command, input=json.dumps(values), capture_output=True, text=True)


def render(values):
    """Return the chart's objects by kind and name."""
    done = run_template(values)
    assert done.returncode == 0, done.stderr
    return {(one["kind"], one["metadata"]["name"]): one for one in yaml.safe_load_all(done.stdout) if one}


@pytest.mark.parametrize("values", [REQUIRED, EVERYTHING], ids=["required", "everything"])
def test_each_address_leads_to_the_listening_port_of_its_own_pod(values):
    objects = render(values)
    config = ServerConfig.model_validate(tomllib.loads(objects["ConfigMap", "fed"]["data"]["server.toml"]))
    pod = objects["StatefulSet", "fed"]["spec"]["template"]
    ports = {port["name"]: port["containerPort"] for port in pod["spec"]["containers"][0]["ports"]}
    assert [config.address, *config.other_addresses] == values["addresses"]
    assert (config.listen, config.web) == (f"0.0.0.0:{ports['grpc']}", f"0.0.0.0:{ports['web']}")
    assert pod["spec"]["terminationGracePeriodSeconds"] > config.drain_seconds == values.get("drainSeconds", 20)
    for index, address in enumerate(values["addresses"]):
        service = objects["Service", f"fed-{index}"]["spec"]
        assert service["selector"].pop("statefulset.kubernetes.io/pod-name") == f"fed-{index}"
        assert service["selector"].items() <= pod["metadata"]["labels"].items()
        assert [(str(p["port"]), p["targetPort"]) for p in service["ports"]] == [(address.rpartition(":")[2], "grpc")]


def test_each_wss_address_leads_through_the_ingress_to_the_relay_of_its_own_pod():
    objects = render(TUNNELLED)
    config = ServerConfig.model_validate(tomllib.loads(objects["ConfigMap", "fed"]["data"]["server.toml"]))
    (container,) = objects["StatefulSet", "fed"]["spec"]["template"]["spec"]["containers"]
    port = next(port["containerPort"] for port in container["ports"] if port["name"] == "tunnel")
    assert (config.relay_address, list(map(str, config.trusted_ingress))) == (f"0.0.0.0:{port}", ["10.42.0.0/16"])
    assert {"ports": [{"port": port}]} in objects["NetworkPolicy", "fed"]["spec"]["ingress"]
    for index, rule in enumerate(objects["Ingress", "fed"]["spec"]["rules"]):
        (path,) = rule["http"]["paths"]
        service = objects["Service", path["backend"]["service"]["name"]]["spec"]
        assert f"wss://{rule['host']}{path['path']}" == TUNNELLED["addresses"][index]
        assert service["selector"]["statefulset.kubernetes.io/pod-name"] == f"fed-{index}"
        assert (service["type"], service["ports"][0]["targetPort"]) == ("ClusterIP", "tunnel")
    assert ("Ingress", "fed") not in render(REQUIRED)


def test_by_default_only_the_mutual_tls_port_is_open():
    objects = render(REQUIRED)
    assert objects["NetworkPolicy", "fed"]["spec"]["ingress"] == [{"ports": [{"port": 8443}]}]
    (container,) = objects["StatefulSet", "fed"]["spec"]["template"]["spec"]["containers"]
    assert container["image"] == f"registry.example.org/foedus:{foedus.__version__}"


@pytest.mark.parametrize(
    ("change", "user"),
    [({}, 10001), ({"user": None}, 10001), ({"user": 1000680000}, 1000680000), ({"user": "auto"}, None)],
)
def test_the_user_can_be_chosen_or_left_to_the_platform(change, user):
    context = render(REQUIRED | change)["StatefulSet", "fed"]["spec"]["template"]["spec"]["securityContext"]
    assert [context.get(key) for key in ("runAsUser", "runAsGroup", "fsGroup")] == [user] * 3
    assert context["runAsNonRoot"] is True


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"federation": ""}, "federation"),
        ({"addresses": ["a.example.org:8443"]}, "addresses"),
        ({"addresses": ["a.example.org", "b.example.org"]}, "addresses"),
        ({"secret": ""}, "secret"),
        ({"user": 0}, "user"),
        ({"replicas": 3}, "replicas"),
    ],
)
def test_invalid_values_are_refused_by_name(change, named):
    done = run_template(REQUIRED | change)
    assert done.returncode != 0
    assert named in done.stderr


@pytest.fixture(scope="module")
def cluster():
    with Etcd() as etcd, ApiServer(etcd) as server:
        yield server


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "values"), [("required", REQUIRED), ("all", EVERYTHING), ("internal", INTERNAL), ("mixed", MIXED)]
)
def test_kubernetes_accepts_the_chart_under_the_restricted_policy(cluster, name, values):
    def run(*command, input=None):
        done = cluster.run(*command, f"--namespace={name}", input=input)
        assert (done.returncode, done.stderr) == (0, "")  # a policy violation is only a warning
        return done.stdout

    run("kubectl", "create", "namespace", name)
    run("kubectl", "label", "namespace", name, "pod-security.kubernetes.io/warn=restricted")
    run("helm", "lint", "--strict", CHART, "--values=-", input=json.dumps(values))
    run("kubectl", "create", "--dry-run=server", "--validate=strict", "--filename=-", input=run_template(values).stdout)
    run("helm", "install", "fed", CHART, "--values=-", input=json.dumps(values))
    read = ("kubectl", "get", "statefulset", "fed", "--output=jsonpath={.spec.template.metadata.annotations}")
    before = run(*read)
    run("helm", "upgrade", "fed", CHART, "--values=-", input=json.dumps(values | {"extraConfig": "drain_seconds = 30"}))
    assert run(*read) != before, "a change of settings must restart the pods"
    run("helm", "uninstall", "fed")  # a load balancer holds random node ports, which the next case may name


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("readOnlyRootFilesystem", "readOnlyRoot", "unknown field"),
        ("allowPrivilegeEscalation: false", "allowPrivilegeEscalation: true", "would violate PodSecurity"),
    ],
)
def test_the_validation_detects_a_broken_manifest(cluster, old, new, message):
    cluster.run("kubectl", "label", "namespace", "default", "pod-security.kubernetes.io/warn=restricted")
    broken = run_template(REQUIRED).stdout.replace(old, new)
    done = cluster.run("kubectl", "create", "--dry-run=server", "--validate=strict", "--filename=-", input=broken)
    assert message in done.stderr


def start_container(stack, objects, secret, root, address, tunnel_port=None):
    """Run the pod's command, environment and mounts as a process under ``root``. Return it and its web port."""
    pod, web_port = objects["StatefulSet", "fed"]["spec"]["template"]["spec"], reserve_port(stack)
    (container,), volumes = pod["containers"], {volume["name"]: volume for volume in pod["volumes"]}
    config = objects["ConfigMap", "fed"]["data"]["server.toml"]
    config = config.replace("0.0.0.0:8443", address).replace("0.0.0.0:8444", f"127.0.0.1:{web_port}")
    config = config.replace("0.0.0.0:8447", f"127.0.0.1:{tunnel_port}")
    for mount in container["volumeMounts"]:
        path, volume = root / mount["mountPath"].lstrip("/"), volumes[mount["name"]]
        if "emptyDir" in volume:
            path.mkdir(parents=True)
        else:
            path.write_text((secret if "secret" in volume else {"server.toml": config})[mount["subPath"]])
            path.chmod(0o440)
    environment = {entry["name"]: secret[entry["valueFrom"]["secretKeyRef"]["key"]] for entry in container["env"]}
    arguments = [f"{root}{word}" if word.startswith("/") else word for word in container["args"]]
    process = stack.enter_context(subprocess.Popen([*FOEDUS, *arguments], env=os.environ | environment))
    stack.callback(process.kill)
    wait_for_page(process, web_port, container["readinessProbe"]["httpGet"]["path"])
    return process, web_port


def wait_for_page(process, port, path):
    deadline = time.monotonic() + 90
    while process.poll() is None and time.monotonic() < deadline:
        with suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=5):
            return
        time.sleep(0.1)
    pytest.fail(f"{path} does not answer; the exit status is {process.poll()}")


@pytest.mark.slow
def test_the_containers_form_a_pair_that_survives_a_rolling_update(tmp_path, database_url, storage_url):
    with ExitStack() as stack:
        addresses, home = [f"127.0.0.1:{reserve_port(stack)}" for _ in range(2)], tmp_path / "foedus-server"
        options = ["--federation", "hospitals", "--address", addresses[0], "--standby-address", addresses[1]]
        urls = {"FOEDUS_DATABASE_URL": database_url, "FOEDUS_STORAGE_URL": storage_url}
        subprocess.run([*FOEDUS, "server", "init", home, *options], env=os.environ | urls, check=True)
        secret = {name: (home / name).read_text() for name in ("authority.key", "authority.pem")}
        secret |= {"database-url": database_url, "storage-url": storage_url}
        objects = render(REQUIRED | {"addresses": addresses})

        pods = [start_container(stack, objects, secret, tmp_path / "old-0", addresses[0])]
        wait_for_page(*pods[0], "/readyz")
        pods.append(start_container(stack, objects, secret, tmp_path / "old-1", addresses[1]))
        for index, (process, _) in enumerate(pods):
            process.terminate()
            assert process.wait(60) == 0
            wait_for_page(*pods[1 - index], "/readyz")
            pods[index] = start_container(stack, objects, secret, tmp_path / f"new-{index}", addresses[index])
            assert not foedus.connect(home / "operator").sites()  # reaches whichever server is active


class Traefik(Service):
    """An ingress controller for one namespace. Without nodes, its Services must name loopback as an external host."""

    def __init__(self, cluster, namespace):
        self.program = find_program("traefik")
        super().__init__()
        self.kubeconfig, self.namespace, self.port = cluster.folder / "kubeconfig", namespace, reserve_port(self.stack)

    def start(self):
        options = [
            "--global.checkNewVersion=false",
            "--global.sendAnonymousUsage=false",
            f"--entryPoints.websecure.address=127.0.0.1:{self.port}",
            "--entryPoints.websecure.http.tls=true",
            f"--providers.kubernetesIngress.namespaces={self.namespace}",
            "--providers.kubernetesIngress.allowExternalNameServices=true",
        ]
        self.launch([self.program, *options], lambda: is_listening(self.port), env={"KUBECONFIG": str(self.kubeconfig)})


@pytest.mark.slow
def test_traefik_leads_to_the_active_server(cluster, tmp_path, database_url, storage_url, monkeypatch):
    def run(*arguments, input=None):
        done = cluster.run("kubectl", *arguments, "--namespace=tunnelled", input=input)
        assert done.returncode == 0, done.stderr

    certificate = write_certificate(tmp_path / "ingress.pem", "localhost")
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    monkeypatch.setenv("no_proxy", "localhost")
    traefik, home = Traefik(cluster, "tunnelled"), tmp_path / "foedus-server"
    addresses = [address.replace("fed.example", f"localhost:{traefik.port}") for address in TUNNELLED["addresses"]]
    objects, ports = render(TUNNELLED | {"addresses": addresses}), [reserve_port(traefik.stack) for _ in addresses]
    run("create", "namespace", "tunnelled")
    run("create", "secret", "tls", TUNNELLED["ingress"]["tlsSecret"], f"--cert={certificate}", f"--key={certificate}")
    kind = {"apiVersion": "networking.k8s.io/v1", "kind": "IngressClass", "metadata": {"name": "traefik"}}
    created = [kind | {"spec": {"controller": "traefik.io/ingress-controller"}}, objects["Ingress", "fed"]]
    for index, port in enumerate(ports):
        service = objects["Service", f"fed-{index}"]
        named = [{"name": one["name"], "port": port} for one in service["spec"]["ports"]]
        created.append(service | {"spec": {"type": "ExternalName", "externalName": "localhost", "ports": named}})
    run("create", "--validate=strict", "--filename=-", input=yaml.safe_dump_all(created))

    options = ["--federation", "hospitals", "--address", addresses[0], "--standby-address", addresses[1]]
    urls = {"FOEDUS_DATABASE_URL": database_url, "FOEDUS_STORAGE_URL": storage_url}
    subprocess.run([*FOEDUS, "server", "init", home, *options], env=os.environ | urls, check=True)
    secret = {name: (home / name).read_text() for name in ("authority.key", "authority.pem")}
    secret |= {"database-url": database_url, "storage-url": storage_url}
    with traefik, ExitStack() as stack:
        pods = []
        for index, port in enumerate(ports):
            listen = f"127.0.0.1:{reserve_port(stack)}"
            pods.append(start_container(stack, objects, secret, tmp_path / f"pod-{index}", listen, port))
            wait_for_page(*pods[0], "/readyz")
        assert not foedus.connect(home / "operator").sites()
        pods[0][0].terminate()
        assert pods[0][0].wait(60) == 0
        assert not foedus.connect(home / "operator").sites()  # from the standby, at the second address
