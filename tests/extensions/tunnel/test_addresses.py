"""``wss://`` addresses, the caller's address behind an ingress, and proxy variables that gRPC ignores."""

from ipaddress import ip_network

import pytest
from foedus.client_sdk.config import SiteConfig
from foedus.client_sdk.diagnostics.doctor import PROXIES
from foedus.core.clock import SystemClock
from foedus.core.configuration import validate
from foedus.errors import ConfigError
from foedus.extensions.tunnel.relay import find_caller
from foedus.protos.address import describe_ignored_proxy, find_proxy, get_host_and_port
from foedus.server.commands.init import initialise


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("wss://fed.example/foedus", ("fed.example", 443)),
        ("wss://fed.example", ("fed.example", 443)),
        ("wss://fed.example:8443/a/b/", ("fed.example", 8443)),
        ("wss://[2001:db8::1]:444/a", ("2001:db8::1", 444)),
        ("fed.example:8443", ("fed.example", 8443)),
    ],
)
def test_an_address_names_its_host_and_port(address, expected):
    assert get_host_and_port(address) == expected


@pytest.mark.parametrize(
    "address",
    [
        *(f"{scheme}://fed.example/foedus" for scheme in ("ws", "https", "WSS")),
        *(f"wss://fed.example{rest}" for rest in (":0/a", ":65536", "/a b", "/a?b", "/a#b", "/a\n", "/" + "a" * 320)),
        *("wss://", "wss://user:password@fed.example/a", "wss://[1.2]/a"),
    ],
)
def test_another_url_is_refused_with_the_right_form(address):
    with pytest.raises(ConfigError, match="is not the address of a server") as caught:
        get_host_and_port(address)
    assert "wss://HOST/PATH" in caught.value.hint


def test_only_the_server_can_have_such_an_address():
    site = {"name": "a", "federation": "f", "server": "wss://fed.example/foedus"}
    assert validate(SiteConfig, site, "site.toml").server == site["server"]
    with pytest.raises(ConfigError, match="web"):
        validate(SiteConfig, site | {"web": "wss://localhost/a"}, "site.toml")


@pytest.mark.parametrize(
    ("address", "listen", "relay"),
    [("wss://fed.example/foedus", "127.0.0.1:8443", "127.0.0.1:8447"), ("fed.example:443", "0.0.0.0:443", None)],
)
def test_a_new_server_listens_only_where_its_address_needs_it(tmp_path, address, listen, relay):
    config = initialise(tmp_path, federation="f", address=address, listen=None, clock=SystemClock()).read_config()
    assert (config.listen, config.relay_address, config.trusted_ingress) == (listen, relay, ())


@pytest.mark.parametrize(
    ("peer", "forwarded", "caller"),
    [
        ("10.0.0.2", ["192.0.2.7"], "192.0.2.7"),
        ("::ffff:10.0.0.2", ["192.0.2.7"], "192.0.2.7"),
        ("10.0.0.2", ["198.51.100.1", "198.51.100.2, 192.0.2.7"], "192.0.2.7"),
        ("10.0.0.2", ["192.0.2.7, 10.0.0.3"], "10.0.0.3"),
        ("10.0.0.2", ["192.0.2.7:50123"], "192.0.2.7"),
        ("10.0.0.2", ["[2001:db8::7]:50123"], "2001:db8::7"),
        ("10.0.0.2", ["2001:db8::7%<b>"], "2001:db8::7"),
        ("10.0.0.2", ["unknown"], "10.0.0.2"),
        ("10.0.0.2", ["[:"], "10.0.0.2"),
        ("10.0.0.2", [], "10.0.0.2"),
        ("198.51.100.9", ["192.0.2.7"], "198.51.100.9"),
    ],
)
def test_only_the_ingress_can_name_the_caller(peer, forwarded, caller):
    assert str(find_caller(peer, forwarded, [ip_network("10.0.0.0/24")])) == caller


@pytest.mark.parametrize(
    ("variables", "warning"),
    [
        ({"https_proxy": "http://u:secret@proxy:3128"}, ""),
        ({}, ""),
        ({"https_proxy": "u:secret@proxy:3128"}, "https_proxy is ignored and the connection is direct; write it as"),
        ({"https_proxy": "https://u:secret@proxy:3128"}, "https_proxy is ignored and the connection is direct; write"),
        ({"https_proxy": "http://[secret"}, "https_proxy is ignored"),
        ({"HTTPS_PROXY": "http://u:secret@proxy:3128"}, "in lower case"),
        ({"https_proxy": "", "http_proxy": "http://proxy:3128"}, "unset the empty https_proxy"),
    ],
)
def test_a_proxy_that_grpc_ignores_is_named(monkeypatch, variables, warning):
    for name in (*PROXIES, "no_proxy", "no_grpc_proxy"):
        monkeypatch.delenv(name, raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    described = describe_ignored_proxy()
    assert warning in described
    assert "secret" not in described
    assert bool(described) == bool(warning) == (bool(variables) and find_proxy("fed.example") is None)
