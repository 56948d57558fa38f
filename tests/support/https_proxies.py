"""Real proxies on loopback that end TLS, set up as the manual says: nginx as an ingress, and an inspecting Squid."""

import datetime
import re
import shutil
import signal
import socket
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from services import Service, find_program, reserve_port

PAGE = Path(__file__).resolve().parents[2] / "docs" / "extensions" / "tunnel.md"


def read_example(title):
    return re.search(rf'title="{re.escape(title)}"\n(.*?)^```', PAGE.read_text(), re.DOTALL | re.MULTILINE)[1]


def write_certificate(path, name):
    """Write a key and a self-signed certificate, which can also sign others, to one file."""
    key, now = rsa.generate_private_key(65537, 2048), datetime.datetime.now(datetime.UTC)
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    day = datetime.timedelta(days=1)
    certificate = (
        x509.CertificateBuilder(subject, subject, key.public_key(), x509.random_serial_number(), now - day, now + day)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=False)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    path.write_bytes(certificate.public_bytes(pem) + private)
    return path


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class HttpsIngress(Service):
    """Ends TLS at ``address``, with a certificate that ``authority`` makes trusted, and forwards to ``backend``."""

    def __init__(self, edit=lambda text: text):
        self.program = find_program("nginx")
        super().__init__()
        self.edit, self.port = edit, reserve_port(self.stack)
        self.address = f"wss://localhost:{self.port}/foedus"
        self.backend = f"127.0.0.1:{reserve_port(self.stack)}"
        self.authority = write_certificate(self.folder / "ingress.pem", "localhost")

    def start(self):
        server = re.sub(r"/etc/nginx/[\w.]+", "ingress.pem", read_example("nginx.conf"))
        server = server.replace("listen 443", f"listen 127.0.0.1:{self.port}").replace("127.0.0.1:8447", self.backend)
        folders = "".join(f"{kind}_temp_path .;" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        (self.folder / "nginx.conf").write_text(f"""
            daemon off;
            master_process off;
            pid nginx.pid;
            events {{}}
            http {{ access_log off; {folders} {self.edit(server)} }}
        """)
        command = [self.program, "-p", self.folder, "-c", "nginx.conf", "-e", "stderr"]
        self.launch(command, lambda: is_listening(self.port))


class InspectingProxy(Service):
    """A forward proxy that allows only the ingress, and decrypts its connections with the help of ``authority``."""

    def __init__(self, ingress, *, inspects=True, allows_websockets=True):
        self.program = Path(find_program("squid")).resolve()
        super().__init__()
        self.ingress, self.allows_websockets, self.port = ingress, allows_websockets, reserve_port(self.stack)
        self.url, self.inspects = f"http://127.0.0.1:{self.port}", inspects
        self.authority = write_certificate(self.folder / "hospital.pem", "hospital.example")

    def start(self):
        root, folder, account = self.program.parents[1], self.folder, self.find_account()
        (folder / "ingress.pem").write_bytes(self.ingress.authority.read_bytes())
        (folder / "hosts").write_text("127.0.0.1 localhost\n")
        (folder / "mime.conf").touch()
        # The checkout may be unreadable for Squid's account.
        for program in (self.program, root / "lib" / "squid" / "security_file_certgen"):
            shutil.copy(program, folder)
        (folder / "squid.conf").write_text(f"""
            http_port 127.0.0.1:{self.port} {f"ssl-bump tls-cert={self.authority}" if self.inspects else ""}
            sslcrtd_program {folder}/security_file_certgen
            sslcrtd_children 1
            ssl_bump bump all
            tls_outgoing_options cafile={folder}/ingress.pem
            acl ingress port {self.ingress.port}
            http_access allow ingress
            http_access deny all
            {read_example("squid.conf") if self.allows_websockets else ""}
            hosts_file {folder}/hosts
            udp_incoming_address 127.0.0.1
            visible_hostname localhost
            pinger_enable off
            cache deny all
            cache_mem 0
            max_filedescriptors 1024
            mime_table {folder}/mime.conf
            icon_directory {folder}
            error_directory {folder}
            err_page_stylesheet {folder}/mime.conf
            unlinkd_program /bin/cat
            logfile_daemon /bin/cat
            access_log stdio:{folder}/access.log
            cache_log {folder}/cache.log
            pid_filename none
            shutdown_lifetime 0 seconds
        """)
        command = [folder / "squid", "-N", "-d", "1", "-n", f"foedus{self.port}", "-f", folder / "squid.conf"]
        self.launch(command, lambda: is_listening(self.port), **account)

    def kill(self):
        self.end(signal.SIGINT)  # so that it removes its shared memory

    def read_requests(self):
        return (self.folder / "access.log").read_text()
