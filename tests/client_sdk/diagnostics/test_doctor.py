import json
import tomllib

import pytest
from click.testing import CliRunner
from foedus.aggregators.compute.kernel_compiled import best_kernel
from foedus.cli import root
from foedus.client_sdk.agent.connection.enrolment import join
from foedus.client_sdk.agent.diagnostics import doctor
from foedus.client_sdk.agent.diagnostics.doctor import examine
from foedus.client_sdk.agent.diagnostics.doctor_defaults import check_defaults
from foedus.client_sdk.agent.policy import Policy
from foedus.client_sdk.config import SiteConfig, TaskEntry
from foedus.client_sdk.storage.home import Credentials, SiteHome
from foedus.core.clock import ManualClock, SystemClock
from foedus.core.configuration import load
from foedus.privacy.secagg.crypto.signing import site_id
from opt_outs import OPEN_POLICY, set_policy
from studied_site import EXACT, NOISY, StudiedSite

DAY = 86_400.0
TASK = """
import numpy as np
from foedus.models.layout import infer_layout

class Heart:
    name = "heart"
    examples = [1, 2, 3]
    def layout(self): return infer_layout({"w": np.zeros((4, 5), np.float32)})
    def initial(self, seed): ...
    def train(self, received, job): ...
    def evaluate(self, model): ...
    def train_data(self): return self.examples

empty = Heart()
empty.examples = []
blind = Heart()
blind.train_data = lambda: open("/nonexistent/data.csv")
"""


@pytest.fixture(autouse=True)
def _no_proxy(monkeypatch):
    for name in (*doctor.PROXIES, "KUBERNETES_SERVICE_HOST"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def home(tmp_path):
    home = SiteHome(tmp_path / "home")
    home.path.mkdir()
    (home.path / "heart.py").write_text(TASK)
    return home


async def enrolled(fed, home, address, roster_key=bytes(32)):
    await join(
        fed.invitation(address, roster_key=roster_key),
        home,
        clock=SystemClock(),
        tasks={"heart": TaskEntry(entry="heart.py:Heart")},
    )


def by_name(findings):
    return {finding.name: finding for finding in findings}


def bad(findings):
    return {finding.name for finding in findings if not finding.ok}


@pytest.mark.parametrize("reads_data", [False, True])
async def test_a_site_reports_changed_code_without_running_it(federation, home, reads_data):
    fed = federation()
    async with fed.running() as address:
        await enrolled(fed, home, address)
        assert bad(await examine(home, SystemClock(), reads_data=False)) == set()
        (home.path / "heart.py").write_text(f"{TASK}\nopen({str(home.path / 'ran')!r}, 'w').close()")
        findings = await examine(home, SystemClock(), reads_data=reads_data)
    assert [(one.detail, one.hint) for one in findings if not one.ok] == [
        (
            "the code of heart has changed since policy.toml allowed it",
            "review and allow the changes with 'foedus site approve'",
        )
    ]
    assert not (home.path / "ran").exists()


async def test_a_well_site_has_nothing_to_mend(federation, home):
    fed = federation()
    async with fed.running() as address:
        await enrolled(fed, home, address)
        findings = await examine(home, SystemClock())
    assert bad(findings) == set(), findings
    assert all(not finding.hint for finding in findings)
    named = by_name(findings)
    assert set(named) == {
        "configuration", "task heart", "policy", "ledger", "kernel", "disk", "key", "certificate", "secure sums",
        "clock", "network", "server", "version", "requirements of heart"
    }  # fmt: skip
    assert "20 trainable values" in named["task heart"].detail
    assert "3 examples" in named["task heart"].detail
    assert named["kernel"].detail.endswith(best_kernel().name)
    assert "30.0 days left" in named["certificate"].detail


@pytest.mark.parametrize(("person", "budget", "is_named"), [(None, 8, True), (None, "none", False), (False, 8, False)])
async def test_a_site_with_a_budget_learns_that_its_task_lacks_a_person(federation, home, person, budget, is_named):
    (home.path / "heart.py").write_text(f"{TASK}Heart.person = {person}")
    fed = federation()
    async with fed.running() as address:
        await enrolled(fed, home, address)
        set_policy(home, {"max_epsilon": budget})
        findings = await examine(home, SystemClock())
    assert bad(findings) == set()
    assert any('person="COLUMN"' in finding.detail for finding in findings) == is_named


def test_each_requirement_is_printed_with_the_key_that_causes_it(home):
    home.config.write_text('name = "berlin"\nfederation = "hearts"\nserver = "h:1"\n')
    home.policy.write_text("""
        max_rounds = 7
        max_epsilon = "none"
        protections = ["none", "masks", "committee"]
        secure = { strict = false, min_sites = 4, error_feedback = true }
        datasets.lungs = { max_epsilon = 3 }
        tasks.heart = { code_sha256 = "any" }
        tasks.scans = { code_sha256 = "any", protections = ["masks"], dataset = "lungs" }
    """)
    shown = CliRunner().invoke(root, ["site", "doctor", "--home", str(home.path)]).stdout
    heart, scans = shown.split("ok   requirements of ")[1:]
    assert heart.startswith("heart: lenient limits")
    assert scans.startswith("scans: strict limits, because of tasks.scans.protections")
    for line in ("masked sum: 4 (secure.min_sites)", "colluders: 0% (default)", "budget: none", "run: 7 (max_rounds)"):
        assert line in heart
    for line in ("modes: masks (tasks.scans.protections)", "colluders: 20% (tasks.scans.protections)"):
        assert line in scans
    assert "ε = 3 at δ = 1e-05 (datasets.lungs.max_epsilon)" in scans
    assert "(secure.error_feedback)" in scans
    data = json.loads(CliRunner().invoke(root, ["site", "doctor", "--json", "--home", str(home.path)]).stdout)["data"]
    limits = next(one["limits"] for one in data if one["name"] == "requirements of heart")
    assert {"name": "rounds per run", "value": "7", "key": "max_rounds"} in limits


@pytest.mark.parametrize(
    ("event", "kind", "policy", "expected"),
    [
        (NOISY, "masked update", "", []),
        (EXACT, "masked update", "", ["max_epsilon"]),
        (EXACT, "masked update", 'max_epsilon = "none"', []),
        (EXACT, "update", "", ["max_epsilon", "protections"]),
    ],
)
def test_only_the_opt_outs_that_earlier_work_needed_are_printed(tmp_path, event, kind, policy, expected):
    site = StudiedSite(tmp_path)
    site.propose("r1")
    site.train("r1", 1, event, kind=kind)
    site.home.policy.write_text(policy)
    lines = [
        one.value for finding in check_defaults(site.home, load(Policy, site.home.policy)) for one in finding.limits
    ]
    assert tomllib.loads("\n".join(lines)) == {key: OPEN_POLICY[key] for key in expected}


async def test_an_empty_home_says_what_to_do_first(tmp_path):
    findings = await examine(SiteHome(tmp_path), SystemClock())
    assert bad(findings) == {"configuration"}


async def test_a_home_without_certificate(home):
    home.config.write_text('name = "berlin"\nfederation = "hearts"\nserver = "h:1"\n')
    findings = await examine(home, SystemClock())
    assert bad(findings) == {"policy", "certificate"}
    assert all(finding.hint for finding in findings if finding.name == "certificate")


async def test_everything_wrong_at_once_is_all_reported(federation, home, monkeypatch):
    fed = federation()
    async with fed.running() as address:
        await enrolled(fed, home, address)
    home.key.chmod(0o644)
    (home.path / "heart.py").write_text("import nothing_of_this_name")
    set_policy(home, 'tasks.heart.code_sha256 = "any"')
    monkeypatch.setattr(SiteConfig, "keep_free_bytes", 10**18)
    findings = await examine(home, SystemClock())
    assert bad(findings) == {"task heart", "policy", "disk", "key", "network", "server"}
    assert all(finding.hint for finding in findings if not finding.ok and finding.name != "task heart")
    assert by_name(findings)["key"].hint == f"chmod 600 {home.key}"


async def test_a_server_that_drains_and_a_server_that_is_not_ours(federation, home):
    fed, other = federation(), federation()
    async with fed.running() as address:
        await enrolled(fed, home, address)
        fed.serving = False
        finding, _ = await doctor.check_server(address, home.credentials(), SystemClock())
        assert (finding.ok, finding.detail) == (False, "reachable, but not accepting requests")
    async with other.running() as address:
        finding, _ = await doctor.check_server(address, home.credentials(), SystemClock())
        assert not finding.ok
        assert "same federation" in finding.hint


async def test_a_name_that_does_not_resolve():
    finding = await doctor.check_port("no-such-host.invalid:8443")
    assert not finding.ok
    assert "does not resolve" in finding.detail


@pytest.mark.parametrize(
    ("entry", "detail"),
    [("heart.py:empty", "0 examples"), ("heart.py:blind", "FileNotFoundError"), ("heart.py:nothing", "no attribute")],
)
def test_tasks_that_cannot_train(home, entry, detail):
    findings, codes, _ = doctor.check_tasks({"heart": TaskEntry(entry=entry)}, home.path)
    assert not findings[0].ok
    assert detail in findings[0].detail
    assert ("heart" in codes) == (entry == "heart.py:empty")


def test_the_policy_must_allow_the_code_there_is():
    def policy(code):
        return Policy.model_validate({"tasks": {"heart": {"code_sha256": code}}})

    codes = {"heart": "ab" * 32}
    assert doctor.check_policy(policy("ab" * 32), codes).ok
    assert doctor.check_policy(policy("any"), codes).ok
    changed = doctor.check_policy(policy("cd" * 32), codes)
    assert not changed.ok
    assert "foedus site approve" in changed.hint
    denied = doctor.check_policy(Policy(), codes)
    assert "[tasks.heart]" in denied.hint
    assert not doctor.check_policy(policy("any"), {}).ok


@pytest.mark.parametrize(
    ("mode", "ok"), [(0o600, True), (0o400, True), (0o640, False), (0o604, False), (0o620, False), (0o601, False)]
)
def test_a_key_is_its_owners_alone(tmp_path, mode, ok):
    key = tmp_path / "key.pem"
    key.touch()
    key.chmod(mode)
    finding = doctor.check_key(key)
    assert (finding.ok, bool(finding.hint)) == (ok, not ok)
    assert not doctor.check_key(tmp_path / "none.pem").ok


@pytest.mark.parametrize(("mode", "ok"), [(0o660, True), (0o440, True), (0o600, True), (0o664, False), (0o604, False)])
def test_a_pod_may_share_its_key_with_its_fsgroup(tmp_path, monkeypatch, mode, ok):
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    key = tmp_path / "key.pem"
    key.touch()
    key.chmod(mode)
    group = key.stat().st_gid
    monkeypatch.setattr(doctor.os, "getegid", lambda: group + 1)
    monkeypatch.setattr(doctor.os, "getgroups", lambda: [group])
    assert doctor.check_key(key).ok is ok
    monkeypatch.setattr(doctor.os, "getgroups", list)
    assert doctor.check_key(key).ok is (mode == 0o600)


async def test_secure_sums(federation, home):
    """Without a roster key a site is well, and is told what that means; with one, all must be there and private."""

    def check(*, required=False):
        finding = doctor.check_signing(home, required=required)
        assert finding.ok != bool(finding.hint)
        return finding

    fed = federation()
    assert (check().ok, check().detail) == (True, "unavailable: this site has no signing.pem")
    assert not check(required=True).ok
    async with fed.running() as address:
        await enrolled(fed, home, address, roster_key=b"")
        without = check()
        assert not check(required=True).ok
        await join(fed.invitation(address, roster_key=bytes(32)), home, clock=SystemClock())
    id = site_id(fed.signing_keys[0]).hex()
    assert without.ok
    assert "no roster key is pinned" in without.detail
    assert id in without.detail
    pinned = check(required=True)
    assert (pinned.ok, pinned.detail) == (True, f"signing key ID {id}, rosters are signed by {'00' * 32}")
    home.signing_key.chmod(0o640)
    readable = check()
    assert (readable.ok, readable.hint) == (False, f"chmod 600 {home.signing_key}")
    home.signing_key.write_bytes(b"nonsense")
    assert not check().ok
    home.signing_key.unlink()
    assert not check().ok
    home.roster_key.write_text("nonsense")
    assert not check().ok


async def test_a_policy_that_wants_every_update_protected_needs_a_roster_key(federation, home):
    fed = federation()
    async with fed.running() as address:
        await enrolled(fed, home, address, roster_key=b"")
        (failed,) = (one for one in await examine(home, SystemClock()) if not one.ok)
        assert (failed.name, "foedus site pin-roster-key" in failed.hint) == ("secure sums", True)
        await join(fed.invitation(address, roster_key=bytes(32)), home, clock=SystemClock())
        assert bad(await examine(home, SystemClock())) == set()


def test_disk_is_compared_exactly():
    assert doctor.check_disk(10, 10).ok
    assert not doctor.check_disk(9, 10).ok


def test_certificates(federation):
    fed = federation()
    key, certificate = fed.certify("site", "berlin")
    good = Credentials(fed.pem, certificate, key)
    assert doctor.check_certificate(good, fed.now).ok
    for credentials, detail in (
        (Credentials(federation().pem, certificate, key), "not issued by"),
        (Credentials(fed.pem, certificate, fed.certify("site", "x")[0]), "does not match key.pem"),
        (Credentials(fed.pem, b"x", key), "does not identify"),
        (Credentials(fed.pem, certificate, b"x"), "private key"),
    ):
        finding = doctor.check_certificate(credentials, fed.now)
        assert not finding.ok
        assert detail in finding.detail
    late = doctor.check_certificate(good, fed.now + 31 * DAY)
    assert (late.ok, "expired on" in late.detail, "sites approve berlin" in late.hint) == (False, True, True)


def test_a_clock_that_is_behind_the_certificate(federation):
    """All that can be said when the server does not answer."""
    fed = federation()
    _, certificate = fed.certify("site", "berlin")
    assert doctor.check_clock(certificate, fed.now, None).ok
    behind = doctor.check_clock(certificate, fed.now - 3900, None)
    assert not behind.ok
    assert behind.detail.startswith("at least 3600 s") or behind.detail.startswith("at least 3599 s")


@pytest.mark.parametrize(
    ("asked", "answered", "ok", "detail"),
    [
        (1000.0, 1000.0, True, "0.0 s behind the server's, give or take 0.0 s"),
        (1060.0, 1060.0, True, "60.0 s ahead of"),
        (1061.0, 1061.0, False, "61.0 s ahead of"),
        (939.0, 939.0, False, "61.0 s behind"),
        (1056.0, 1066.0, True, "61.0 s ahead of the server's, give or take 5.0 s"),  # it may be the way there
        (1300.0, 1310.0, False, "305.0 s ahead of"),
    ],
)
def test_a_clock_is_compared_with_the_servers(asked, answered, ok, detail):
    skew = doctor.estimate_skew("1000.000", asked, answered)
    finding = doctor.check_clock(b"never read", answered, skew)
    assert (finding.ok, bool(finding.hint)) == (ok, not ok)
    assert detail in finding.detail


@pytest.mark.parametrize("told", [None, "", "noon", "nan", "inf", b"\xff"])
def test_a_server_that_does_not_tell_the_time(told):
    assert doctor.estimate_skew(told, 1.0, 2.0) is None


async def test_the_port_is_checked_unless_a_proxy_applies(federation, home, monkeypatch):
    fed = federation()
    async with fed.running() as address:
        await enrolled(fed, home, address)
        monkeypatch.setenv("https_proxy", "http://127.0.0.1:1")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        findings = await examine(home, ManualClock(fed.now))
        monkeypatch.setenv("no_proxy", "")
        assert await doctor.examine_route(address) == []
    assert by_name(findings)["network"].ok
    assert bad(findings) == set()


async def test_a_proxy_without_a_scheme_is_pointed_out(federation, monkeypatch):
    async with federation().running() as address:
        monkeypatch.setenv("https_proxy", "127.0.0.1:1")
        proxy, network = await doctor.examine_route(address)
    assert ("https_proxy is ignored" in proxy.detail, network.ok) == (True, True)


async def test_upper_case_proxy_is_pointed_out_and_the_port_is_checked(federation, home, monkeypatch):
    fed = federation()
    async with fed.running() as address:
        await enrolled(fed, home, address)
        monkeypatch.setenv("HTTPS_PROXY", f"http://user:hunter2@{address}")  # no proxy: following it would fail
        monkeypatch.delenv("no_proxy", raising=False)
        findings = await examine(home, ManualClock(fed.now))
    assert by_name(findings)["network"].ok
    assert "HTTPS_PROXY is ignored" in by_name(findings)["proxy"].detail
    assert "hunter2" not in repr(findings)
    assert bad(findings) == set()
