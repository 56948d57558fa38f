"""A local federation keeps its ports while its server is down."""

import socket
import sys

import pytest
from foedus.simulations.local import LocalFederation


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux reserves the ports")
def test_ports_are_reserved_until_exit(tmp_path):
    with LocalFederation(tmp_path) as federation:
        for port in (federation.port, federation.web_port):
            with socket.socket() as other, pytest.raises(OSError, match="in use"):
                other.bind(("127.0.0.1", port))
    with socket.socket() as other:
        other.bind(("127.0.0.1", federation.port))
