"""``site.toml``: where the server is, and which tasks are installed at this site."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field, NonNegativeInt, field_validator, model_validator

from ..core.configuration import Settings
from ..errors import ConfigError
from ..plan import Name
from ..protos.address import split_address
from .cluster_settings import ClusterSettings, LayoutChoice


def _address(address: str) -> str:
    try:
        split_address(address)
    except ConfigError as error:
        raise ValueError(f"{error}; {error.hint}") from None
    return address


Address = Annotated[str, AfterValidator(_address)]


class TaskEntry(Settings):
    """Where a task's code is: ``package.module:attribute`` or ``path/to/file.py:attribute``.

    A path is relative to the site's home. The attribute is a task, or something that returns one
    when called with ``parameters``. ``layout`` spreads a torch task's training over this site's processes and machines;
    "auto" lets the planner choose. Without it the site's own process trains.
    """

    entry: Annotated[str, Field(pattern=r"^[^:]+:[A-Za-z_][A-Za-z0-9_.]*$")]
    parameters: dict[str, Any] = Field(default_factory=dict)
    layout: LayoutChoice | None = None


class RecordsEntry(Settings):
    """Where this site's records come from, about which it may be asked.

    ``entry`` is as a task's: a function that is called with ``parameters`` for each query, and returns columns by
    name: lists or 1-d arrays of equal length. ``person`` names the column that says whose record each is.
    """

    entry: Annotated[str, Field(pattern=r"^[^:]+:[A-Za-z_][A-Za-z0-9_.]*$")]
    parameters: dict[str, Any] = Field(default_factory=dict)
    person: str | None = None


class LedgerSettings(Settings):
    """Where the site's privacy ledger is, relative to its home.

    ``folder`` may be shared by the homes of one site in several federations: what their data were used for then adds
    up. ``counter`` is a file that tells an old ledger, restored from a backup, from the newest: it can only where it is
    not restored with it, and so belongs on other storage.
    """

    folder: str = "ledger"
    counter: str = "ledger-counter.json"


class PeerSettings(Settings):
    """Where other sites bring what they have learnt. Without it, it comes through the relay at the server.

    Attributes:
        listen: ``host:port`` to listen on.
        address: the same as other sites see it; unset, it is ``listen``.
    """

    listen: str
    address: Address | None = None

    @field_validator("listen")
    @classmethod
    def _a_place(cls, listen: str) -> str:
        return listen if listen.endswith(":0") else _address(listen)

    @model_validator(mode="after")
    def _can_be_dialled(self) -> PeerSettings:
        if self.address is None and self.listen.startswith(("0.0.0.0:", "[::]:")):
            raise ValueError(f"nobody can dial {self.listen}: say under which address other sites see this one")
        return self


class SiteConfig(Settings):
    """One site. ``keep_free_bytes`` is how much of the disk the doctor wants to find free.

    ``cluster`` is how tasks with a ``layout`` train here, ``ledger`` where it is written down what its data were used
    for, ``peers`` where other sites can dial this one. ``drain_seconds`` is how long SIGTERM waits for others to take
    over what a gossip run would miss.
    """

    name: Name
    federation: Name
    server: Address
    tasks: dict[Name, TaskEntry] = Field(default_factory=dict)
    records: RecordsEntry | None = None
    cluster: ClusterSettings = ClusterSettings()
    ledger: LedgerSettings = LedgerSettings()
    peers: PeerSettings | None = None
    keep_free_bytes: NonNegativeInt = 1 << 30
    drain_seconds: Annotated[float, Field(ge=0)] = 20.0
    log_level: Literal["debug", "info", "warning", "error"] = "info"


def format_site_toml(name: str, federation: str, server: str, tasks: Mapping[str, TaskEntry]) -> str:
    """The text of a new ``site.toml``.

    Raises:
        ConfigError: a parameter is nothing that TOML can hold.
    """
    lines = [f"name = {quote_toml(name)}", f"federation = {quote_toml(federation)}", f"server = {quote_toml(server)}"]
    for task, entry in tasks.items():
        lines += ["", f"[tasks.{quote_toml(task)}]", f"entry = {quote_toml(entry.entry)}"]
        if entry.parameters:
            lines.append(f"parameters = {format_toml_value(entry.parameters)}")
        if entry.layout is not None:
            chosen = entry.layout if entry.layout == "auto" else entry.layout.model_dump(exclude_defaults=True)
            lines.append(f"layout = {format_toml_value(chosen)}")
    return "\n".join(lines) + "\n"


def format_records_toml(entry: RecordsEntry) -> str:
    """The text that names a site's records, to go behind what is in ``site.toml``.

    Raises:
        ConfigError: a parameter is nothing that TOML can hold.
    """
    lines = ["", "[records]", f"entry = {quote_toml(entry.entry)}"]
    if entry.person is not None:
        lines.append(f"person = {quote_toml(entry.person)}")
    if entry.parameters:
        lines.append(f"parameters = {format_toml_value(entry.parameters)}")
    return "\n".join(lines) + "\n"


def format_toml_value(value: object) -> str:
    """A value as TOML on one line.

    Raises:
        ConfigError: TOML has no such value.
    """
    match value:
        case str():
            return quote_toml(value)
        case bool():
            return str(value).lower()
        case int() | float():
            return repr(value)
        case list() | tuple():
            return f"[{', '.join(map(format_toml_value, value))}]"
        case dict():
            pairs = ", ".join(f"{quote_toml(str(key))} = {format_toml_value(inner)}" for key, inner in value.items())
            return f"{{ {pairs} }}" if pairs else "{}"
        case _:
            raise ConfigError(f"{value!r:.80} cannot be written as TOML", hint="use text, numbers, lists and tables")


def quote_toml(text: str) -> str:
    """A TOML basic string. TOML escapes as JSON does, save for DEL, which it wants escaped."""
    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")
