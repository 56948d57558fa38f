"""Connections to PostgreSQL, with a limit on every wait and without credentials in any error."""

from __future__ import annotations

import math
import os
import re
from collections.abc import Mapping
from functools import partial
from ipaddress import ip_address
from itertools import zip_longest
from typing import Any, Final, TypeVar

import psycopg
from psycopg.abc import PQGen

from ....errors import ConfigError, DatabaseUnavailable, FoedusError
from .postgres_checks import require_own_session
from .postgres_url import TIMEOUT_SECONDS, Address, parse_url

T = TypeVar("T")

OLDEST_VERSION: Final = 14
_POLL_SECONDS: Final = 0.1
# libpq's parameters, which the URL can override. A machine that stops responding is noticed after 10 seconds.
_DEFAULTS: Final = {
    "application_name": "foedus",
    "connect_timeout": 5,
    "keepalives_idle": 4,
    "keepalives_interval": 2,
    "keepalives_count": 3,
    "tcp_user_timeout": 10_000,
    "target_session_attrs": "read-write",
}
# Session settings that override those of the database and the role.
_SETTINGS: Final = {
    "idle_in_transaction_session_timeout": 0,
    "idle_session_timeout": 0,
    "jit": "off",
    "lock_timeout": 0,  # statement_timeout includes waits for locks
    "standard_conforming_strings": "on",
    "tcp_keepalives_idle": 4,
    "tcp_keepalives_interval": 2,
    "tcp_keepalives_count": 3,
}
# libpq reports no SQLSTATE for a failed connection. Any other failure is taken to be temporary.
_PERMANENT: Final = {
    r"authentication failed|no password supplied|role .* does not exist": "check the user and password in its URL",
    r"database .* does not exist": "create it with CREATE DATABASE, owned by the user in the URL",
    r"no such (database|user)": "add it to the pooler's configuration, or correct the URL",
    r"permission denied for database|not permitted to log in": "let this user connect to it",
    r"invalid (connection option|integer value|port number|\w+ value)|bad value|could not match": (
        "check the parameters in its URL"
    ),
}
# These depend on the host, so they are permanent only if every host of the URL gives one.
_PERMANENT_AT_HOST: Final = {
    r"pg_hba\.conf": "let this user and machine connect to it",
    r"certificate|does not support SSL": (
        "enable TLS at the database, and name its CA's certificate with sslrootcert in the URL; sslmode defaults to "
        "verify-full, and any other lets an impostor pose as the database"
    ),
}
# psycopg lists the failure at each address of each host.
_ATTEMPT: Final = re.compile(r"^- host: '?(.*?)'?, port: '?(.*?)'?, hostaddr: \S+: (.*)", re.MULTILINE)


class BoundedConnection(psycopg.Connection[Any]):
    """A connection that closes once the database has been silent for ``patience_seconds`` during a call.

    TCP keepalives cannot detect a frozen database, because its kernel still answers them.
    """

    patience_seconds = TIMEOUT_SECONDS

    def wait(self, gen: PQGen[T], *_args: Any, **_options: Any) -> T:
        try:
            return super().wait(self._limit_silence(gen), _POLL_SECONDS)
        except TimeoutError:
            self.close()
            raise psycopg.OperationalError(f"no response for {self.patience_seconds:g} seconds") from None

    def _limit_silence(self, gen: PQGen[T]) -> PQGen[T]:
        # Counting polls ignores the time for which this process itself was suspended.
        num_polls = 0
        try:
            wanted = next(gen)
            while num_polls * _POLL_SECONDS < self.patience_seconds:
                ready = yield wanted
                num_polls = 0 if ready else num_polls + 1
                wanted = gen.send(ready)
        except StopIteration as stop:
            result: T = stop.value
            return result
        raise TimeoutError

    def set_timeout(self, seconds: float) -> None:
        """Limit each statement. The database gets a little longer than that to report the timeout itself."""
        self.patience_seconds = seconds + min(seconds, 5)
        self.execute(f"SET statement_timeout = {math.ceil(seconds * 1000)}")


def connect(address: Address | str, *, check_pooling: bool = False, **parameters: Any) -> BoundedConnection:
    """Open a connection in autocommit mode. ``parameters`` are libpq's, and override those of the URL.

    ``check_pooling`` refuses a pooler that shares sessions between its clients.

    Raises:
        ConfigError: The URL or its credentials are wrong, or the database is unsuitable.
        DatabaseUnavailable: The database does not accept connections at the moment.
    """
    if isinstance(address, str):
        address = parse_url(address)
    parameters = {**_DEFAULTS, **address.parameters, **parameters, "client_encoding": "UTF8", "autocommit": True}
    if _needs_verified_tls(parameters):
        parameters["sslmode"] = "verify-full"
    open_connection = partial(BoundedConnection.connect, **parameters)
    try:
        connection = open_connection()
        try:
            if check_pooling:
                require_own_session(connection, open_connection, address.name)
            _configure(connection, address)
        except BaseException:
            connection.close()
            raise
    except psycopg.Error as error:
        failure = _explain(address, error)
    else:
        return connection
    raise failure  # outside the handler, because psycopg's error refers to the password


def _needs_verified_tls(parameters: Mapping[str, Any]) -> bool:
    """Return whether a host may be another machine, and neither the URL nor the environment states an ``sslmode``.

    Whoever can pose as the database can admit sites, and libpq's own default verifies no certificate.
    """
    options = {option.keyword.decode(): option for option in psycopg.pq.Conninfo.get_defaults()}
    if "sslmode" in parameters or os.environ.get("PGSSLMODE") or options["sslmode"].val != options["sslmode"].compiled:
        return False
    if "service" in parameters:  # its file may name any host
        return True
    hosts, addresses = (parameters.get(key) or (options[key].val or b"").decode() for key in ("host", "hostaddr"))
    pairs = zip_longest(hosts.split(","), addresses.split(","), fillvalue="")
    return not all(_is_local(address or host) for host, address in pairs)


def _is_local(host: str) -> bool:
    """Return whether a host of libpq is a socket or a loopback address. An empty one is the default socket."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host in ("", "localhost") or host.startswith(("/", "@"))


def _configure(connection: BoundedConnection, address: Address) -> None:
    if (version := connection.info.server_version // 10_000) < OLDEST_VERSION:
        raise ConfigError(f"{address.name} runs PostgreSQL {version}", hint=f"use version {OLDEST_VERSION} or newer")
    if (encoding := connection.info.parameter_status("server_encoding")) != "UTF8":
        raise ConfigError(
            f"{address.name} has the encoding {encoding}, but foedus needs UTF8",
            hint="create it with CREATE DATABASE ... ENCODING 'UTF8' TEMPLATE template0",
        )
    connection.set_timeout(address.timeout_seconds)
    connection.execute("; ".join(f"SET {name} = {value}" for name, value in _SETTINGS.items()))


def _explain(address: Address, error: psycopg.Error) -> FoedusError:
    by_host: dict[str, list[str]] = {}
    for host, port, line in _ATTEMPT.findall(str(error)) or [("", "", str(error).partition("\n")[0])]:
        reason = line.rpartition("failed: FATAL:")[2].removeprefix("connection failed: ").strip()
        by_host.setdefault(f"{host}:{port}".removesuffix(":None"), []).append(reason)
    reasons = {host: "; ".join(dict.fromkeys(found)) for host, found in by_host.items()}
    text = "; ".join(f"{host}: {reason}" if len(reasons) > 1 else reason for host, reason in reasons.items())
    message = f"cannot connect to {address.name}: {text}"
    at_hosts = [_find_hint(_PERMANENT_AT_HOST, reason) for reason in reasons.values()]
    if hint := _find_hint(_PERMANENT, *reasons.values()) or (all(at_hosts) and at_hosts[0]):
        return ConfigError(message, hint=hint)
    return DatabaseUnavailable(message, hint="check that PostgreSQL is running and that this machine can reach it")


def _find_hint(hints: dict[str, str], *reasons: str) -> str:
    return next((hint for pattern, hint in hints.items() if re.search(pattern, "\n".join(reasons))), "")
