"""nginx on loopback, as an ingress that passes TLS through and routes by the server name (SNI)."""

import socket
import time
from pathlib import Path

from foedus.privacy.pki.certificates import issue, new_authority, new_key_pem, new_request
from foedus.privacy.pki.identity import Identity
from services import Service, find_program, reserve_port


def create_foreign_pem():
    key, now = new_key_pem(), time.time()
    authority = new_authority("ingress", now, 3600)
    return key + issue(*authority, new_request(key, "web"), Identity("ingress", "server", "web"), now, 3600)


class Ingress(Service):
    """Routes ``name`` to ``backend``. Other names are "closed", stay "silent" or get a "foreign" certificate."""

    def __init__(self, name, others="foreign"):
        self.program = Path(find_program("nginx"))
        super().__init__()
        self.name, self.others = name, others
        self.port = reserve_port(self.stack)
        self.address = f"localhost:{self.port}"
        self.backend = f"127.0.0.1:{reserve_port(self.stack)}"

    def start(self):
        silent = self.stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
        ports = {"closed": reserve_port(self.stack), "foreign": reserve_port(self.stack), "silent": silent}
        (self.folder / "default.pem").write_bytes(create_foreign_pem())
        modules = self.program.parents[1].glob("lib*/nginx/modules/ngx_stream_module.so")
        (self.folder / "nginx.conf").write_text(f"""
            {"".join(f"load_module {module};" for module in modules)}
            daemon off;
            master_process off;
            pid nginx.pid;
            events {{}}
            stream {{
                map $ssl_preread_server_name $backend {{
                    {self.name} {self.backend};
                    default 127.0.0.1:{ports[self.others]};
                }}
                server {{
                    listen 127.0.0.1:{self.port};
                    ssl_preread on;
                    proxy_pass $backend;
                }}
                server {{
                    listen 127.0.0.1:{ports["foreign"]} ssl;
                    ssl_certificate default.pem;
                    ssl_certificate_key default.pem;
                    return "";
                }}
            }}
        """)
        self.launch([self.program, "-p", self.folder, "-c", "nginx.conf", "-e", "stderr"], self.is_ready)

    def is_ready(self):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0
