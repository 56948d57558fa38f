"""A real Kubernetes API server on loopback. It validates and stores objects, but has no nodes to run them."""

import json
import secrets
import subprocess

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from services import Service, find_program, reserve_port


class Etcd(Service):
    def __init__(self):
        self.program = find_program("etcd")
        super().__init__()
        self.url, self.peer_url = (f"http://127.0.0.1:{reserve_port(self.stack)}" for _ in range(2))

    def start(self):
        options = {
            "listen-client-urls": self.url,
            "advertise-client-urls": self.url,
            "listen-peer-urls": self.peer_url,
            "initial-advertise-peer-urls": self.peer_url,
            "initial-cluster": f"default={self.peer_url}",
        }
        command = [self.program, *(f"--{name}={value}" for name, value in options.items())]
        self.launch(command, lambda: "ready to serve client requests" in self.log.read_text(), env={})


class ApiServer(Service):
    def __init__(self, etcd):
        self.program, self.etcd = find_program("kube-apiserver"), etcd
        super().__init__()
        self.port = reserve_port(self.stack)

    def start(self):
        token = secrets.token_hex()
        key = ec.generate_private_key(ec.SECP256R1()).private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
        )
        cluster = {"server": f"https://127.0.0.1:{self.port}", "certificate-authority": "apiserver.crt"}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (self.folder / "kubeconfig").write_text(json.dumps({"apiVersion": "v1", "kind": "Config", **config}))
        (self.folder / "tokens.csv").write_text(f"{token},test,test,system:masters\n")
        (self.folder / "accounts.key").write_bytes(key)
        options = {
            "etcd-servers": self.etcd.url,
            "bind-address": "127.0.0.1",
            "advertise-address": "127.0.0.1",
            "endpoint-reconciler-type": "none",
            "secure-port": self.port,
            "cert-dir": self.folder,
            "token-auth-file": "tokens.csv",
            "authorization-mode": "RBAC",
            "service-account-issuer": "https://127.0.0.1",
            "service-account-key-file": "accounts.key",
            "service-account-signing-key-file": "accounts.key",
            "service-cluster-ip-range": "10.0.0.0/24",
        }
        command = [self.program, *(f"--{name}={value}" for name, value in options.items())]
        self.launch(command, lambda: self.run("kubectl", "get", "--raw=/readyz").returncode == 0, env={})

    def run(self, program, *arguments, input=None):
        """Run kubectl or helm against this server, and no other."""
        command = [find_program(program), f"--kubeconfig={self.folder / 'kubeconfig'}", *map(str, arguments)]
        return subprocess.run(command, input=input, capture_output=True, text=True, env={"HOME": str(self.folder)})
