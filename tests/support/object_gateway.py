"""A loopback proxy that gives SeaweedFS the rules of another store. It needs a SeaweedFS without authentication.

Google Cloud Storage's XML API, which obstore uses, has the requests of S3. ``GoogleGateway`` adds the two differences
that concern foedus: a service account's token, and the error for deleting a missing object.
"""

import base64
import json
import threading
from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPMessage
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding, rsa


@dataclass
class Request:
    method: str
    path: str
    query: dict
    headers: HTTPMessage
    body: bytes

    @property
    def begins_upload(self):
        return (self.method == "PUT" and "partNumber" not in self.query) or "uploads" in self.query


def refuse(status, code):
    """Return a reply for a rule."""
    return status, f"<Error><Code>{code}</Code><Message>refused</Message></Error>"


class Gateway(ThreadingHTTPServer):
    """Forwards each request unless ``rule(request)`` returns a status and a body. Use it as a context manager."""

    daemon_threads = True

    def __init__(self, seaweedfs, rule=lambda _: None):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.seaweedfs, self.rule, self.requests = seaweedfs, rule, []
        self.endpoint = f"http://127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def create_prefix(self):
        return self.seaweedfs.create_prefix().replace(self.seaweedfs.endpoint, self.endpoint)

    def forward(self, method, target, body=None, headers=None):
        with closing(HTTPConnection("127.0.0.1", self.seaweedfs.port, timeout=60)) as connection:
            connection.request(method, target, body, headers or {})
            reply = connection.getresponse()
            return reply.status, reply.read(), reply.headers

    def refuse_missing(self, request):
        """Refuse to delete a missing object, as Google Cloud Storage does."""
        if request.method == "DELETE" and not request.query and self.forward("HEAD", request.path)[0] == 404:
            return refuse(404, "NoSuchKey")
        return None


class GoogleGateway(Gateway):
    """Accepts the tokens of the latest key in ``key_file``."""

    def __init__(self, seaweedfs, key_file):
        super().__init__(seaweedfs, lambda request: self.authenticate(request) or self.refuse_missing(request))
        self.key_file = key_file
        self.rotate()

    def rotate(self):
        self.public_key = write_service_account(self.key_file)

    def create_prefix(self):
        prefix = f"{self.seaweedfs.BUCKET}/test{next(self.seaweedfs.numbers)}"
        return f"gs://{prefix}?endpoint={self.endpoint}&key_file={self.key_file}"

    def authenticate(self, request):
        signed, _, signature = request.headers.get("Authorization", "").removeprefix("Bearer ").rpartition(".")
        try:
            signature = base64.urlsafe_b64decode(f"{signature}==")
            self.public_key.verify(signature, signed.encode(), padding.PKCS1v15(), hashes.SHA256())
        except InvalidSignature:
            return refuse(401, "AuthenticationRequired")
        return None


def write_service_account(path):
    """Write a new key file in Google's format, and return its public key."""
    key = rsa.generate_private_key(65537, 2048)
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    fields = {"type": "service_account", "client_email": "server@example.org", "private_key_id": "1"}
    path.write_text(json.dumps({**fields, "private_key": pem.decode()}))
    return key.public_key()


class _Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def log_message(self, *_):
        pass

    def serve(self):
        url, body = urlsplit(self.path), self.rfile.read(int(self.headers.get("Content-Length", 0)))
        request = Request(self.command, url.path, parse_qs(url.query, keep_blank_values=True), self.headers, body)
        self.server.requests.append(request)
        if refusal := self.server.rule(request):
            status, content, headers = refusal[0], refusal[1].encode(), {}
        else:
            kept = {name: self.headers[name] for name in ("Range", "Content-MD5") if name in self.headers}
            status, content, headers = self.server.forward(self.command, self.path, body, kept)
        self.send_response(status)
        for name in ("ETag", "Last-Modified", "Content-Range"):
            if name in headers:
                self.send_header(name, headers[name])
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_PUT = do_POST = do_DELETE = serve
