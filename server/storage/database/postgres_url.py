"""Parsing of the ``database`` URL. No error or representation contains its credentials.

libpq's own parser is not used: its errors quote the URL, and it reads some URLs that foedus accepts in another
way, such as those with an unencoded ``/`` or ``%`` in the password.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import parse_qs, unquote

from ....errors import ConfigError

TIMEOUT_SECONDS: Final = 30.0  # for one statement, unless the URL has a ``timeout``
_FORM: Final = "postgresql://USER:PASSWORD@HOST:PORT[,HOST:PORT]/DATABASE"
_SCHEMES: Final = ("postgresql", "postgres", "postgresql+psycopg")
_CREDENTIALS: Final = re.compile(r"([^:/@]*)(?::([^@]*))?@")
_HOST: Final = re.compile(r"(?:\[([^\]]+)\]|([^:\[\]]*))(?::([0-9]*))?")


@dataclass(frozen=True, slots=True)
class Address:
    """A parsed database URL. ``name`` is the URL without credentials and parameters, and ``parameters`` are libpq's."""

    name: str
    timeout_seconds: float
    parameters: dict[str, str] = field(repr=False)


def parse_url(url: str) -> Address:
    """Parse a ``postgresql://`` URL, or raise a ConfigError that quotes no part of it."""
    scheme, separator, rest = url.partition("://")
    address, problem = None, "it cannot be parsed"
    if separator and scheme not in _SCHEMES:
        problem = "it does not start with postgresql://"
    elif url.count("@") > 1:  # a part of the password would be taken for the host, and appear in errors
        problem = "it has more than one @"
    elif separator and (address := _read_address(rest)) is not None:
        if "dbname" not in address.parameters:
            problem = "it names no database"
        elif not 0 < address.timeout_seconds <= 86_400:
            problem = "its timeout is not between 0 and 86400 seconds"
        else:
            return address
    raise ConfigError(
        f"the database URL is invalid: {problem}",
        hint=f"write {_FORM}, and percent-encode special characters in the password: @ is %40, and % is %25",
    )


def _read_address(rest: str) -> Address | None:
    """Return the address in the part of a URL after ``://``, or None if it is malformed."""
    user = password = ""
    if credentials := _CREDENTIALS.match(rest):
        (user, password), rest = credentials.groups(""), rest[credentials.end() :]
    place, _, query = rest.partition("?")
    authority, _, database = place.partition("/")
    options = parse_qs(query)
    try:
        timeout = float(options.pop("timeout", [TIMEOUT_SECONDS])[-1])
        hosts, ports = _split_hosts(authority.split(","))
        if not any(ports[:-1]):  # unlike in libpq, HOST1,HOST2:PORT gives the port to both
            ports = ports[-1:]
        overrides = _read_host_options(options.pop("host", []), options.pop("port", []))
    except ValueError:
        return None
    parts = {"user": unquote(user), "password": unquote(password), "dbname": unquote(database)}
    parts |= {"host": ",".join(hosts), "port": ",".join(ports)}
    parts |= {key: values[-1] for key, values in options.items()} | overrides
    if overrides or len(ports) == 1:  # a database's binding records this spelling
        authority = f"{parts['host']}:{parts['port']}".removesuffix(":")
    name = f"postgresql://{authority}/{unquote(database) or parts['dbname']}"
    return Address(name, timeout, {key: value for key, value in parts.items() if value})


def _split_hosts(entries: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the host and the port of each ``HOST[:PORT]``, or raise ValueError. Either may be empty."""
    hosts, ports = [], []
    for entry in entries:
        if (match := _HOST.fullmatch(entry)) is None:
            raise ValueError("invalid host")
        hosts.append(match[1] or unquote(match[2]))
        ports.append(match[3] or "")
    return hosts, ports


def _read_host_options(hosts: list[str], ports: list[str]) -> dict[str, str]:
    """Return libpq's ``host`` and ``port`` for ``host=A,B&port=1,2`` or ``host=A:1&host=B:2``, or raise ValueError."""
    if len(hosts) > 1 or (hosts and not ports and re.fullmatch(r"[\w.-]*:[0-9]*", hosts[0])):
        if ports:
            raise ValueError("ports are given twice")
        hosts, ports = _split_hosts(hosts)
    found = {"host": ",".join(hosts), "port": ",".join(ports) or "," * ",".join(hosts).count(",")}
    if not re.fullmatch(r"[0-9,]*", found["port"]):
        raise ValueError("invalid port")
    return {key: value for key, value in found.items() if value}
