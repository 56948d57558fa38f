"""The dashboard answers only reads that come from loopback with its token, and sets its policy on every response."""

from __future__ import annotations

import logging

import psutil
import pytest
from dashboards import open_dashboard
from foedus.errors import ConfigError
from foedus.researcher.dashboard.serving import serve_dashboard
from foedus.server.api.credentials import OperatorHome
from loopback import loopback

pytestmark = pytest.mark.adversarial


@pytest.fixture
async def dashboard(tmp_path):
    async with loopback(tmp_path) as local, open_dashboard(local.home.operator) as dashboard:
        local.member("site", "berlin")
        yield dashboard


async def test_data_needs_this_launchs_token_in_the_header(dashboard, tmp_path, caplog):
    caplog.set_level(logging.DEBUG)
    token = dashboard.token
    assert "berlin" in await dashboard.view("sites")
    async with open_dashboard(tmp_path / "server" / "operator") as second:
        wrong = [
            None,
            "Bearer",
            f"Bearer {token[:-1]}",
            f"Bearer {token}x",
            "Bearer é",
            token,
            f"Bearer {second.token}",
        ]
    for given in wrong:
        assert (await dashboard.request("/views/sites", Authorization=given))[0] == 401
    for path in ("/views/runs", "/views/audit", "/views/runs/a/overview", "/static/../views/sites", "/static/", "/x"):
        assert (await dashboard.request(f"{path}?token={token}", Authorization=None, Cookie=f"token={token}"))[0] == 401
    for path in ("/", "/static/app.js", "/static/uPlot.iife.min.js", "/static/uPlot.LICENSE.txt"):
        status, headers, body = await dashboard.request(path, Authorization=None)
        assert status == 200
        assert not any(secret in body + str(headers) for secret in (token, "berlin", "hearts"))
    assert token not in dashboard.link.partition("#")[0] + caplog.text


async def test_other_hosts_origins_and_methods_are_refused(dashboard):
    for host in ("example.invalid", f"example.invalid:{dashboard.port}", "localhost.example.invalid", "127.0.0.1@x"):
        for path in ("/", "/views/sites"):
            assert (await dashboard.request(path, Host=host, **{"X-Forwarded-Host": "localhost"}))[0] == 403
    for origin in ("http://example.invalid", "null", "http://127.0.0.1:1"):
        assert (await dashboard.request("/views/sites", Origin=origin))[0] == 403
    for method in ("POST", "PUT", "PATCH", "DELETE", "OPTIONS"):
        assert (await dashboard.request("/views/sites", method))[0] == 405
    tunnelled = {"Host": "localhost:9000", "Origin": "http://localhost:9000"}
    assert (await dashboard.request("/views/sites", **tunnelled))[0] == 200


async def test_every_response_has_the_policy_headers(dashboard):
    responses = [
        await dashboard.request("/"),
        await dashboard.request("/views/runs"),
        await dashboard.request("/views/runs", Authorization=None),
        await dashboard.request("/", Host="example.invalid"),
        await dashboard.request("/views/runs/%3Cb%3E/overview"),
        await dashboard.request("/", "POST"),
    ]
    assert [status for status, _, _ in responses] == [200, 200, 401, 403, 404, 405]
    assert responses[4][1].get_content_type() == "text/plain"
    for _, headers, _ in responses:
        policy = dict(rule.split(" ", 1) for rule in headers["Content-Security-Policy"].split("; "))
        assert {policy[name] for name in ("default-src", "base-uri", "form-action", "frame-ancestors")} == {"'none'"}
        assert {value for name, value in policy.items() if name.endswith("-src")} == {"'none'", "'self'"}
        assert (headers["Referrer-Policy"], headers["Cache-Control"]) == ("no-referrer", "no-store")
        assert headers["X-Content-Type-Options"] == "nosniff"
        assert not {"set-cookie", "access-control-allow-origin"} & {name.lower() for name in headers}


async def test_it_listens_on_loopback_only_and_names_a_port_in_use(dashboard, tmp_path):
    sockets = [one for one in psutil.Process().net_connections() if one.status == "LISTEN"]
    assert [one.laddr.ip for one in sockets if one.laddr.port == dashboard.port] == ["127.0.0.1"]
    with pytest.raises(ConfigError, match=f"127.0.0.1:{dashboard.port}"):
        async with serve_dashboard(OperatorHome(tmp_path), dashboard.port):
            pass
