"""The health checks of ``foedus site doctor``."""

from __future__ import annotations

import asyncio
import math
import os
import shutil
import socket
import stat
from collections.abc import Callable, Collection, Mapping, Sized
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from .... import __version__
from ....aggregators.compute.kernel_compiled import best_kernel
from ....core import extensions
from ....core.clock import Clock
from ....errors import ConnectionFailed, FoedusError, PeerUntrusted
from ....models.layout import Layout
from ....models.modelfile import model_bytes, round_bytes
from ....privacy.committee.mpc.compiled import describe_missing_kernels
from ....privacy.pki.anonymous import anonymous_certificate
from ....privacy.pki.certificates import certifies, expires, read_identity, starts, verify_issued
from ....privacy.secagg.crypto.signing import site_id
from ....protos.address import FOLLOWED, IGNORED, describe_ignored_proxy, find_proxy, is_tunnelled, split_address
from ....protos.server_name import select_server_name
from ....protos.status import TIME_KEY, TLS_PROXY_HINT
from ....protos.versions import require_compatible
from ...config import LedgerSettings, RecordsEntry, SiteConfig, TaskEntry
from ...config.cluster import ClusterSettings
from ...config.data_rules import use_data_rules
from ...config.devices.choice import Devices
from ...findings import Finding, fail_check
from ...rounds.loading import NO_CLUSTER, load_tasks
from ...storage.home import PIN_ROSTER_KEY, Credentials, SiteHome
from ...task import Task
from ...task_source.versions import load_config
from ...tasks.person import TABLE_REFUSAL, find_refusal
from ...tasks.placement import find_torch_task
from ...trainer.device_checks import check_device, check_listed_gpus, check_rehearsal
from ..connection.enrolment import describe_server, recover
from ..connection.ledger_keeper import require_no_gap
from ..connection.renewal import describe_expiry
from ..policy import Policy, check_membership
from ..policy.code_approval import list_changed_tasks, load_policy
from ..policy.ledger.split_change import describe_split_change
from ..rounds.budget import open_ledger
from ..rounds.readiness import require_gpu, require_storage, require_writable
from ..rounds.transport.endpoint import SET_CLOCK, find_cause
from ..rounds.transport.rpc import translate_rpc_errors
from ..studies.surveys import needs_person, read_site_rules
from .doctor_algorithms import check_algorithms
from .doctor_committee import examine_committee
from .doctor_defaults import check_defaults
from .doctor_peers import examine_peers
from .doctor_requirements import describe_requirements

WAIT_SECONDS: Final = 10.0  # timeout of each network check
SCAN_SECONDS: Final = 10.0  # time for trying single examples of each dataset
DAY_SECONDS: Final = 86_400.0
MAX_SKEW_SECONDS: Final = 60.0
NO_TASK = "warning: no task is installed; to train, approve a study's code, or add [tasks.NAME] to site.toml"
# A task keeps at most one model, one update and one checkpoint on disk at a time, and one frozen base.
COPIES: Final = 3
PROXIES: Final = (*FOLLOWED, *IGNORED)  # names of the proxy environment variables

_HEALTH = "/grpc.health.v1.Health/Check"
_SERVING = b"\x08\x01"  # HealthCheckResponse { status: SERVING }


async def examine(home: SiteHome, clock: Clock, *, reads_data: bool = True) -> list[Finding]:
    """Run the checks, continuing after a failure where possible. Tasks and tables are tried only if ``reads_data``."""
    try:
        config = load_config(home.path)
    except FoedusError as error:
        return [fail_check("configuration", error)]
    findings = [Finding("configuration", True, f"site {config.name} of {config.federation}")]
    policy: Policy | FoedusError
    try:
        policy = load_policy(home, keep_copies=False)
    except FoedusError as error:
        policy = error
    try:
        require_storage(home, config)
        require_writable(home, config)
    except FoedusError as error:
        findings.append(fail_check("storage", error))
    local, needed_bytes = _examine_work(home, config, policy, reads_data=reads_data)
    findings += local
    if isinstance(policy, Policy):
        findings += check_defaults(home, policy)
    if config.records is not None and reads_data:
        findings.append(check_records(config.records, home.path))
    findings.append(Finding("kernel", True, f"aggregation kernel on this machine: {best_kernel().name}"))
    if missing := describe_missing_kernels():
        findings.append(Finding("compiled kernels", True, f"warning: {missing}"))
    findings.append(check_disk(shutil.disk_usage(home.path).free, config.keep_free_bytes + needed_bytes))
    try:
        credentials = home.credentials()
    except FoedusError as error:
        return [*findings, fail_check("certificate", error)]
    findings += [
        check_key(home.key),
        check_signing(home, required=isinstance(policy, Policy) and _needs_roster(policy)),
    ]
    if isinstance(policy, Policy):
        findings += await examine_peers(home, policy, config.peers, credentials)
    try:
        address, servers = await find_active_server(home, config.server, credentials, clock)
    except FoedusError as error:
        return [*findings, fail_check("addresses", error)]
    findings += servers
    findings += await examine_route(address)
    connection = await examine_connection(home, address, credentials, clock)
    if all(finding.ok for finding in connection):
        connection.append(await check_version(address, credentials))
    if all(finding.ok for finding in connection):
        if isinstance(policy, Policy):
            findings += await examine_committee(home, policy, address, credentials)
        findings += await extensions.attestation.examine_attestation(home, config, address)
    return [*findings, *connection]


def _examine_work(
    home: SiteHome, config: SiteConfig, policy: Policy | FoedusError, *, reads_data: bool
) -> tuple[list[Finding], int]:
    """Check the tasks, tables, policy and ledger. Also return the disk space that the largest task needs."""
    changed = list_changed_tasks(home)  # their code must not run
    if not reads_data:
        limits = describe_requirements(policy) if isinstance(policy, Policy) else [fail_check("policy", policy)]
        # A site with changed code is briefly busy each time it refuses a job, so this must be checked here too.
        if changed:
            limits.insert(0, _fail_changed_code(changed))
        return [*limits, check_ledger(home, config.ledger)], 0
    listed = policy.tasks if isinstance(policy, Policy) else {}
    tasks, codes, needed_bytes = check_tasks(
        {name: entry for name, entry in config.tasks.items() if name not in changed},
        home.path,
        [name for name, task in listed.items() if task.split_learning != "none"],
        budgeted=[name for name in listed if isinstance(policy, Policy) and needs_person(home, policy, name)],
        has_data=not config.split_worker,
        devices=config.devices,
        cluster=config.cluster,
        require=partial(require_gpu, home, config),
    )
    ledger = check_ledger(home, config.ledger)
    if isinstance(policy, FoedusError):
        return [*tasks, fail_check("policy", policy), ledger], needed_bytes
    tables = check_tables(home, policy)
    if changed:
        findings = [*(one for one in tasks if one.detail != NO_TASK), _fail_changed_code(changed)]
    elif config.tasks:
        findings = [*tasks, check_policy(policy, codes)]
    elif tables:
        findings = [Finding("policy", True, "allows the use of registered tables; see 'foedus site data show'")]
    else:
        findings = [*tasks, check_host_policy(policy)]
    findings += [*describe_requirements(policy), ledger, *tables]
    if config.tasks:
        hides_updates = any(policy.for_task(task).hides_updates() for task in ("", *policy.tasks))
        findings += check_algorithms(policy.algorithms, hides_updates=hides_updates)
    return findings, needed_bytes


async def find_active_server(
    home: SiteHome, address: str, credentials: Credentials, clock: Clock
) -> tuple[str, list[Finding]]:
    """Return the address to examine, and a finding that lists the others if there is a standby."""
    _, anonymous = anonymous_certificate(clock.now(), credentials.key_pem)  # the site's own may have expired
    locator = home.locate(address, replace(credentials, certificate_pem=anonymous))
    if not locator.has_standby:
        return address, []
    try:
        await (await locator.connect(WAIT_SECONDS)).close(None)
    except ConnectionFailed:  # the later checks diagnose a tunnel, which passes more proxies, or the preferred address
        locator.current = next(filter(is_tunnelled, locator.addresses), locator.current)
    others = ", ".join(locator.addresses[1:])
    return locator.current, [Finding("addresses", True, f"checking {locator.current}; the site also tries {others}")]


async def examine_route(address: str) -> list[Finding]:
    """Say how the server is reached. ``examine_connection`` names a proxy or an ingress that fails."""
    if is_tunnelled(address):
        return [Finding("tunnel", True, extensions.tunnel.describe_route(address))]
    if find_proxy(split_address(address)[0]):
        return []
    ignored = describe_ignored_proxy()
    return [*([Finding("proxy", True, f"warning: {ignored}")] if ignored else []), await check_port(address)]


async def examine_connection(home: SiteHome, address: str, credentials: Credentials, clock: Clock) -> list[Finding]:
    """Check the certificate, the clock and the server, and attribute a failure to expiry, the clock or a proxy."""
    (server, skew), (response, anonymous_skew) = await asyncio.gather(
        check_server(address, credentials, clock), _ask_renewal_status(home, address, clock)
    )
    skew, now = skew or anonymous_skew, clock.now()
    cause = None
    if isinstance(response, FoedusError) and not server.ok:
        cause = await find_cause(response, address, credentials.authority_pem, now)
    certificate = check_certificate(credentials, now - (skew.seconds if skew else 0.0), response)
    clock_finding, proxies = check_clock(credentials.certificate_pem, now, skew), []
    if isinstance(response, PeerUntrusted) and response.hint == TLS_PROXY_HINT:  # the server itself noticed the proxy
        proxies = [fail_check("tls", response)]
    elif cause is not None and cause.check != "clock":
        proxies = [fail_check(cause.check, cause.error)]
    elif cause is not None:
        clock_finding = fail_check("clock", cause.error)
        certificate = check_certificate(credentials, None)
    culprit = next((finding for finding in (*proxies, certificate, clock_finding) if not finding.ok), None)
    if culprit is not None and not server.ok and (proxies or cause or not isinstance(response, ConnectionFailed)):
        server = Finding("server", False, "no authenticated connection", f"fix the {culprit.name} check first")
    return [*proxies, certificate, clock_finding, server]


async def _ask_renewal_status(home: SiteHome, address: str, clock: Clock) -> tuple[str | FoedusError, Skew | None]:
    """Return the renewal status or the error, and the clock skew. This works even with an expired certificate."""
    asked = clock.now()
    try:
        reply = await recover(address, home, asked, status_only=True, seconds=WAIT_SECONDS)
    except FoedusError as error:
        return error, None
    return reply.renewal, estimate_skew(str(reply.unix_seconds), asked, clock.now())


def check_tasks(
    entries: Mapping[str, TaskEntry],
    base_folder: Path,
    split: Collection[str] = (),
    *,
    budgeted: Collection[str] = (),
    has_data: bool = True,
    devices: Devices | None = None,
    cluster: ClusterSettings = NO_CLUSTER,
    require: Callable[[Task], None] = lambda _task: None,
) -> tuple[list[Finding], dict[str, str], int]:
    """Load each task; return the findings, the code digests and the disk space that the largest task needs.

    The models of the tasks in ``split`` are built without weights, since they may not fit on this machine.
    Those in ``budgeted`` need a ``person``. Its lack is only a warning, since a charged run can still finish.
    """
    if not entries:
        return [Finding("tasks", True, NO_TASK)], {}, 0
    findings, codes, needed_bytes = [], {}, 0
    for name, entry in entries.items():
        with use_data_rules(read_site_rules(base_folder, name)):
            label = f"task {name}"
            try:
                installed = load_tasks({name: entry}, base_folder, cluster, devices)[name]
                require(installed.task)
                layout = _read_split_layout(installed.task) if name in split else installed.task.layout()
                data = getattr(installed.task, "train_data", None)
                examples = data() if callable(data) and has_data else None
                examples = examples.dataset if hasattr(examples, "batch_sampler") else examples  # type: ignore[union-attr]  # a DataLoader
            except FoedusError as error:
                findings += [fail_check(label, error), *check_listed_gpus(name, devices)]
                continue
            except Exception as error:  # noqa: BLE001  # the site's own code may raise anything
                hint = "run the task's code on its own and check its data paths"
                findings.append(Finding(label, False, f"{type(error).__name__}: {error}", hint))
                continue
            codes[name] = installed.code_sha256
            if name not in split:
                needed_bytes = max(needed_bytes, (COPIES - 1) * round_bytes(layout) + model_bytes(layout))
            detail = f"{layout.num_trainable:,} trainable values, code {installed.code_sha256[:12]}…"
            if isinstance(examples, Sized):
                detail += f", {len(examples):,} examples"
                if not len(examples):
                    findings.append(
                        Finding(label, False, detail, "there is nothing to train on: check the task's data")
                    )
                    continue
            findings.append(Finding(label, True, detail))
            if has_data and name in budgeted and (refusal := find_refusal(installed.task)):
                findings.append(Finding(f"person of {name}", True, f"warning: new private studies fail: {refusal}"))
            run_model = name not in split  # such a model may not fit on this machine
            on_device = check_device(name, installed.task, devices, entry)
            if entry.layout is not None and all(finding.ok for finding in on_device):
                from .doctor_cluster import check_ranks

                on_device += check_ranks(name, installed.task)
            if has_data and name not in split and all(finding.ok for finding in on_device):
                on_device += check_rehearsal(name, installed.task)
            findings += on_device
            if has_data:
                findings += _check_examples(name, installed.task, run_model=run_model and all(f.ok for f in on_device))
    return findings, codes, needed_bytes


def _check_examples(name: str, task: Task, *, run_model: bool) -> list[Finding]:
    if (torch_task := find_torch_task(task)) is None:
        return []
    from ...trainer.example_scan import check_examples

    try:
        return check_examples(f" of {name}", torch_task, SCAN_SECONDS, run_model=run_model)
    except Exception as error:  # noqa: BLE001  (a task's own code may raise anything)
        hint = "run 'foedus task check' with the task and a plan for the traceback"
        return [Finding(f"examples of {name}", False, f"{type(error).__name__}: {error}", hint)]


def _read_split_layout(task: Task) -> Layout:
    from ...training.conversion import module_to_layout

    return module_to_layout(
        extensions.split_learning.build_skeleton(extensions.split_learning.require_splittable(task), None)
    )


def check_ledger(home: SiteHome, place: LedgerSettings) -> Finding:
    """Check that the privacy ledger is intact; otherwise the site refuses all work."""
    try:
        chain = open_ledger(home, place).chain
        entries = chain.read_stored()
        require_no_gap(home)
        detail = f"intact, {len(entries)} entries"
        if change := describe_split_change(chain):
            detail = f"warning: {change}; the ledger is {detail}"
        return Finding("ledger", True, detail)
    except FoedusError as error:
        return fail_check("ledger", error)


def check_records(entry: RecordsEntry, base_folder: Path) -> Finding:
    """Check that the records for federated analytics can be read."""
    try:
        columns = extensions.analytics.read_records(entry, base_folder).columns
    except FoedusError as error:
        return fail_check("records", error, "run the function on its own and check its data paths")
    return Finding("records", True, f"{len(columns)} columns: {', '.join(columns)}")


def check_tables(home: SiteHome, policy: Policy) -> list[Finding]:
    """Check that each registered table can still be read."""
    findings = []
    for name, entry in policy.data.tables.items():
        try:
            table = extensions.table_readers.read_entry(entry, home.path)
            detail = f"{len(table):,} records; columns {', '.join(entry.columns)}"
            is_refused = entry.person is None and needs_person(home, policy, "")
            findings.append(Finding(f"table {name}", not is_refused, TABLE_REFUSAL if is_refused else detail))
        except FoedusError as error:
            findings.append(fail_check(f"table {name}", error))
    return findings


def check_host_policy(policy: Policy) -> Finding:
    """Check that the policy of a site without a task lets it serve on a committee."""
    if policy.accept_code:
        return Finding("policy", True, "considers the code that studies bring")
    if check_membership(policy) is None:
        return Finding("policy", True, "allows serving on a committee")
    return Finding("policy", False, "allows neither a task nor serving on a committee", "edit policy.toml")


def check_policy(policy: Policy, codes: Mapping[str, str]) -> Finding:
    """Check that the policy allows an installed task, and that the code of no listed task has changed."""
    allowed = [n for n, code in codes.items() if n in policy.tasks and policy.tasks[n].allows(code)]
    changed = [name for name in codes if name in policy.tasks and name not in allowed]
    if allowed and not changed:
        return Finding("policy", True, f"allows {', '.join(allowed)}, {policy.hours or 'at all hours'}")
    if changed:
        return _fail_changed_code(changed)
    hint = "no task has loaded, so fix that first"
    if codes:
        name = next(iter(codes))
        hint = f"'foedus site approve {name}' shows the code and adds [tasks.{name}] to policy.toml"
    return Finding("policy", False, "allows none of the installed tasks", hint)


def _fail_changed_code(tasks: list[str]) -> Finding:
    detail = f"the code of {', '.join(tasks)} has changed since policy.toml allowed it"
    return Finding("policy", False, detail, "review and allow the changes with 'foedus site approve'")


def check_disk(free_bytes: int, needed_bytes: int) -> Finding:
    """Check that there is enough free disk space."""
    detail = f"{free_bytes / 1e9:.1f} GB free, {needed_bytes / 1e9:.1f} GB needed"
    return Finding("disk", free_bytes >= needed_bytes, detail, "" if free_bytes >= needed_bytes else "free some space")


def check_key(path: Path) -> Finding:
    """Check that only its owner can access a private key, or in Kubernetes only its pod."""
    try:
        status = path.stat()
    except OSError as error:
        return Finding("key", False, f"{path}: {error.strerror}", "join again with a new invitation")
    mode = stat.S_IMODE(status.st_mode)
    # With fsGroup, Kubernetes gives the pod's group access to a volume's files on mounting it, undoing any chmod.
    pod_group = "KUBERNETES_SERVICE_HOST" in os.environ and status.st_gid in (os.getegid(), *os.getgroups())
    if pod_group and mode & 0o070 and not mode & 0o007:
        return Finding("key", True, f"mode {mode:04o}, shared with the pod's group {status.st_gid} (fsGroup)")
    private = not mode & 0o077
    return Finding("key", private, f"mode {mode:04o}", "" if private else f"chmod 600 {path}")


def check_signing(home: SiteHome, *, required: bool) -> Finding:
    """Check the signing and roster keys, which identify sites in secure aggregation and gossip runs.

    The roster key verifies the operator's list of sites. Both may be missing unless the policy makes them ``required``.
    """
    name = "secure sums"  # stable name in the JSON output; displayed as "signing keys"
    rejoin = "ask the federation administrator to run 'foedus roster key', and join again with a new invitation"
    try:
        signer, roster_key = home.signer(), home.pinned_roster_key()
    except FoedusError as error:
        return fail_check(name, error, "restore the file from a backup, or leave and join again with a new invitation")
    if signer is None:
        needed = required or roster_key is not None
        return Finding(name, not needed, f"unavailable: this site has no {home.signing_key.name}", rejoin * needed)
    private = check_key(home.signing_key)
    if not private.ok:
        return Finding(name, False, f"signing key: {private.detail}", private.hint)
    identity = f"signing key ID {site_id(signer.public_key().public_bytes_raw()).hex()}"
    if roster_key is None:
        detail = f"no roster key is pinned, so other sites' keys are not verified; {identity}"
        return Finding(name, not required, detail, PIN_ROSTER_KEY * required)
    return Finding(name, True, f"{identity}, rosters are signed by {roster_key.hex()}")


def _needs_roster(policy: Policy) -> bool:
    policies = map(policy.for_task, ("", *policy.tasks))
    is_strict = any(own.needs_roster_key and set(own.protections) - {"none"} for own in policies)
    return is_strict or bool(policy.peers or policy.data.tables)


def check_certificate(credentials: Credentials, now: float | None, response: str | FoedusError = "") -> Finding:
    """Check that the certificate was issued by the federation, matches the key and has not expired.

    ``now`` is None if the clock is known to be wrong. ``response`` is the server's renewal status or error.
    """
    rejoin = "join again with a new invitation"
    try:
        identity = read_identity(credentials.certificate_pem)
        if not verify_issued(credentials.certificate_pem, credentials.authority_pem):
            return Finding("certificate", False, "not issued by the authority in authority.pem", rejoin)
        if not certifies(credentials.certificate_pem, credentials.key_pem):
            return Finding("certificate", False, "does not match key.pem", rejoin)
    except FoedusError as error:
        return fail_check("certificate", error)
    if now is None:
        return Finding("certificate", True, f"{identity.uri}; its expiry cannot be checked with a wrong clock")
    days = (expires(credentials.certificate_pem) - now) / DAY_SECONDS
    if days <= 0:
        return fail_check("certificate", describe_expiry(credentials, response))
    return Finding("certificate", True, f"{identity.uri}, {days:.1f} days left, renewed automatically")


@dataclass(frozen=True, slots=True)
class Skew:
    """The local clock's lead over the server's (negative if behind), accurate to half a round trip."""

    seconds: float
    within_seconds: float

    @property
    def min_seconds(self) -> float:
        """A lower bound on the absolute skew."""
        return max(0.0, abs(self.seconds) - self.within_seconds)


def check_clock(certificate_pem: bytes, now: float, skew: Skew | None) -> Finding:
    """Check that the local clock is within a minute of the server's.

    If the server's time is unknown, check that the certificate is already valid. Certificates are backdated by a few
    minutes, so this misses a small lag.
    """
    if skew is not None:
        side = "ahead of" if skew.seconds > 0 else "behind"
        detail = f"{abs(skew.seconds):.1f} s {side} the server's, give or take {skew.within_seconds:.1f} s"
        ok = skew.min_seconds <= MAX_SKEW_SECONDS
        return Finding("clock", ok, detail, "" if ok else SET_CLOCK)
    try:
        behind = starts(certificate_pem) - now
    except FoedusError as error:
        return fail_check("clock", error)
    if behind > 0:
        return Finding("clock", False, f"at least {behind:.0f} s behind the server's", SET_CLOCK)
    return Finding("clock", True, "consistent with the certificate; the server's time is not known")


async def check_port(address: str) -> Finding:
    """Check that the server's name resolves and its port accepts connections."""
    host, port = split_address(address)
    try:
        async with asyncio.timeout(WAIT_SECONDS):
            _, writer = await asyncio.open_connection(host, port)
    except socket.gaierror as error:
        return Finding("network", False, f"{host} does not resolve: {error.strerror}", "check the host name and DNS")
    except TimeoutError:
        hint = "allow outgoing connections to that port in the firewall or proxy"
        return Finding("network", False, f"{address} does not answer within {WAIT_SECONDS:.0f} s", hint)
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno else str(error)
        return Finding("network", False, f"{address}: {reason}", "is the server running, and the port right?")
    writer.close()
    return Finding("network", True, f"{address} answers")


async def check_server(address: str, credentials: Credentials, clock: Clock) -> tuple[Finding, Skew | None]:
    """Check mutual TLS and the server's health; also return the clock skew if the server reported its time."""
    try:
        async with await select_server_name(credentials.channel(address), WAIT_SECONDS) as channel:
            health = channel.unary_unary(_HEALTH, request_serializer=bytes, response_deserializer=bytes)
            with translate_rpc_errors():
                asked = clock.now()
                call = health(b"", timeout=WAIT_SECONDS)
                reply = await call
                answered = clock.now()
                skew = estimate_skew(dict(await call.trailing_metadata()).get(TIME_KEY), asked, answered)
    except FoedusError as error:
        return fail_check(
            "server", error, "" if isinstance(error, ConnectionFailed) else "ask the server administrator"
        ), None
    if reply != _SERVING:
        hint = "the server is starting or shutting down; try again later"
        return Finding("server", False, "reachable, but not accepting requests", hint), skew
    return Finding("server", True, "authenticated on both sides, and serving"), skew


async def check_version(address: str, credentials: Credentials) -> Finding:
    """Check that the server runs the site's minor version. This leaves the session of a running site alone."""
    try:
        async with await select_server_name(credentials.channel(address), WAIT_SECONDS) as channel:
            version = (await describe_server(channel, WAIT_SECONDS)).version
        require_compatible("the server", version, "this site")
    except FoedusError as error:
        return fail_check("version", error)
    return Finding("version", True, f"the server runs foedus {version} and this site {__version__}")


def estimate_skew(timestamp: str | bytes | None, asked: float, answered: float) -> Skew | None:
    """Estimate the clock skew from a server timestamp taken between the local times ``asked`` and ``answered``."""
    try:
        server = float(timestamp or "nan")
    except ValueError:
        return None
    if not math.isfinite(server):
        return None
    return Skew((asked + answered) / 2 - server, (answered - asked) / 2)
