"""The schema of ``site.toml``, and functions that generate the file. A site's consent is in ``policy`` instead."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from typing import Annotated, Any, ClassVar, Literal

from pydantic import AfterValidator, BeforeValidator, Field, field_validator, model_validator

from ...core.configuration import Settings, validate
from ...core.retired_keys import Retired
from ...errors import ConfigError
from ...plan import Name
from ...protos.address import get_host_and_port, split_address
from .cluster import ClusterSettings, LayoutChoice
from .devices.choice import Devices, validate_devices


def _validate_address(address: str, parse: Callable[[str], object] = split_address) -> str:
    try:
        parse(address)
    except ConfigError as error:
        raise ValueError(f"{error}; {error.hint}") from None
    return address


Address = Annotated[str, AfterValidator(lambda address: _validate_address(address))]
ServerAddress = Annotated[str, AfterValidator(lambda address: _validate_address(address, get_host_and_port))]

WORKER_IDLE_SECONDS = 600.0
PROPOSED = "proposed"  # in place of the entry and the pin of a task whose code comes with studies


class TaskEntry(Settings):
    """A task installed at the site.

    Attributes:
        entry: The task, or a function that returns it, as ``MODULE:NAME`` or
            ``FILE.py:NAME``. Paths are relative to the site's home. With "proposed", the code comes with each study.
        parameters: Keyword arguments for the function.
        layout: Parallel layout for training a torch task on several processes or machines; "auto" lets the planner
            choose. If unset, one worker process trains.
    """

    entry: Annotated[str, Field(pattern=rf"^([^:]+:[A-Za-z_][A-Za-z0-9_.]*|{PROPOSED})$")]
    parameters: dict[str, Any] = Field(default_factory=dict)
    layout: LayoutChoice | None = None


class RecordsEntry(Settings):
    """The source of the site's records for federated analytics.

    Attributes:
        entry: A function, written like a task's entry, that is called for each query. It returns columns by name, as
            lists or 1-d arrays of equal length.
        parameters: Keyword arguments for the function.
        person: The column with each record's person ID, or false if each record is a different person. A site with a
            privacy budget refuses noisy queries while it is unset.
    """

    entry: Annotated[str, Field(pattern=r"^[^:]+:[A-Za-z_][A-Za-z0-9_.]*$")]
    parameters: dict[str, Any] = Field(default_factory=dict)
    person: str | Literal[False] | None = None


class LedgerSettings(Settings):
    """The location of the privacy ledger, relative to the site's home.

    Attributes:
        folder: The ledger's folder. Share it between the homes of one site to compose privacy loss across federations.
        counter: A file that detects a ledger restored from an old backup, even if the server hides that. It must be on
            storage that is not restored together with the ledger.
    """

    folder: str = "ledger"
    counter: str = "ledger-counter.json"


class PeerSettings(Settings):
    """The listener for direct connections from other sites, in gossip runs and between committee members.

    Attributes:
        listen: The ``host:port`` to listen on.
        address: The ``host:port`` that other sites connect to; defaults to ``listen``.
    """

    listen: str
    address: Address | None = None

    @field_validator("listen")
    @classmethod
    def _validate_listen(cls, listen: str) -> str:
        return listen if listen.endswith(":0") else _validate_address(listen)

    @model_validator(mode="after")
    def _require_reachable(self) -> PeerSettings:
        if self.address is None and self.listen.startswith(("0.0.0.0:", "[::]:")):
            raise ValueError(f"other sites cannot connect to {self.listen}: set peers.address to a reachable address")
        return self


class AttestationEntry(Settings):
    """The TPM with which the site attests. Paths are relative to the site's home.

    Attributes:
        tpm: The TPM's address for tpm2-tools, usually "device:/dev/tpmrm0".
        key: The persistent handle of an attestation key that has a certificate, such as "0x81000003". If unset, the
            site creates a key and proves that it is in the same TPM as the endorsement key.
        certificate: The certificate of ``key``, or else of the RSA endorsement key: an index of the TPM's
            non-volatile memory, or a PEM or DER file.
        intermediates: A PEM file with the certificates between that one and the server administrator's root.
    """

    tpm: str
    key: str | None = None
    certificate: str = "0x01c00002"
    intermediates: str | None = None

    @field_validator("tpm")
    @classmethod
    def _validate_tpm(cls, tpm: str) -> str:
        # An incomplete address would select some default TPM, and the interface "cmd" would run any program.
        if not re.fullmatch(r"(device|swtpm|tabrmd):[ -~]+", tpm):
            raise ValueError('expected "device:PATH", "swtpm:OPTIONS" or "tabrmd:OPTIONS"')
        return tpm

    @field_validator("key")
    @classmethod
    def _validate_key(cls, key: str | None) -> str | None:
        if key is not None and not re.fullmatch(r"0x81[0-9a-fA-F]{6}", key):
            raise ValueError('expected a persistent handle, such as "0x81000003"')
        return key


class SiteConfig(Settings):
    """The settings in ``site.toml``.

    Attributes:
        name: The site's name, as in its certificate.
        federation: The federation's name.
        server: The server's ``HOST:PORT`` or ``wss://HOST/PATH``.
        devices: The devices of the torch tasks that name none: "auto" for the GPUs if there are any, "cpu", or a
            list of GPU numbers from ``nvidia-smi``. New homes have "auto". If unset, such tasks run on the CPU.
        tasks: The installed tasks, by name. The policy must also allow them.
        records: The records for federated analytics. If unset, only registered tables answer queries.
        cluster: Cluster settings for tasks that have a ``layout``.
        ledger: The location of the privacy ledger.
        peers: The listener for other sites. If unset, their messages arrive through the server's relay.
        attestation: The site's TPM, for a federation that requires attestation.
        split_worker: Run the upper layers of the tasks for other sites in split learning, and never train on data.
        web: ``HOST:PORT`` for the site's ``/livez``, ``/readyz`` and ``/metrics``, which need the extra ``metrics``.
            They use plain HTTP, so keep it on loopback. If unset, they are not served.
        drain_seconds: The longest wait, after SIGTERM, for other sites to take over this site's gossip state.
        hang_seconds: Time after which task code that reports no progress and uses no CPU is killed; ten times as long
            if it uses the CPU. Defaults to 90% of the plan's ``cohort.deadline_seconds``, and to 120 for queries.
        log_level: The lowest level that is logged.
    """

    name: Name
    federation: Name
    server: ServerAddress
    devices: Annotated[Devices | None, BeforeValidator(validate_devices)] = None
    tasks: dict[Name, TaskEntry] = Field(default_factory=dict)
    records: RecordsEntry | None = None
    cluster: ClusterSettings = ClusterSettings()
    ledger: LedgerSettings = LedgerSettings()
    peers: PeerSettings | None = None
    attestation: AttestationEntry | None = None
    split_worker: bool = False
    drain_seconds: Annotated[float, Field(ge=0)] = 20.0
    hang_seconds: Annotated[float, Field(gt=0)] | None = None
    log_level: Literal["debug", "info", "warning", "error"] = "info"
    web: Address | None = None

    keep_free_bytes: ClassVar[int] = 1 << 30  # what ``foedus site doctor`` requires beyond the needs of the tasks
    retired_keys: ClassVar[Mapping[str, Retired]] = dict.fromkeys(("keep_free_bytes", "worker_idle_seconds"), Retired())

    @property
    def proposed_tasks(self) -> list[str]:
        """The tasks whose code comes with studies."""
        return [name for name, task in self.tasks.items() if task.entry == PROPOSED]

    @property
    def can_accept_code(self) -> bool:
        """Whether the policy's ``accept_code`` applies. An attestation covers only the site's own code."""
        return self.attestation is None and not self.split_worker

    @property
    def worker_idle_seconds(self) -> float:
        """The time after which an idle worker process ends. A cluster's ranks would end with it."""
        return max(WORKER_IDLE_SECONDS, self.cluster.idle_seconds)


class _TaskName(Settings):
    name: Name


def validate_tasks(tasks: Mapping[str, TaskEntry]) -> None:
    """Raise ``ConfigError`` unless ``site.toml`` can store the tasks' names and parameters."""
    for name, task in tasks.items():
        validate(_TaskName, {"name": name}, f"task {task.entry}")
        for key, value in task.parameters.items():
            try:
                format_toml_value({key: value}).encode()
            except (ConfigError, UnicodeEncodeError, RecursionError):
                raise ConfigError(
                    f"parameter {key!r} of task {name!r} cannot be stored in site.toml",
                    hint="use UTF-8 text, numbers, booleans, lists and tables; TOML has no null",
                ) from None


def parse_parameter(text: str) -> tuple[str, Any]:
    """Parse ``KEY=VALUE``, reading the value as JSON if possible and as text otherwise."""
    key, sign, value = text.partition("=")
    if not sign:
        raise ConfigError(f"--with {text!r} is not KEY=VALUE")
    try:
        return key, json.loads(value)
    except ValueError:
        return key, value
    except RecursionError:
        raise ConfigError(f"the value of --with {key!r} is nested too deeply") from None


def format_site_toml(
    name: str, federation: str, server: str, tasks: Mapping[str, TaskEntry], devices: Devices | None = "auto"
) -> str:
    """Return the text of a new ``site.toml``."""
    lines = [f"name = {quote_toml(name)}", f"federation = {quote_toml(federation)}", f"server = {quote_toml(server)}"]
    if devices is not None:
        lines.append(f'devices = {format_toml_value(devices)}  # "auto", "cpu" or a list of GPUs, such as [0, 1]')
    for task, entry in tasks.items():
        lines += ["", f"[tasks.{quote_toml(task)}]", f"entry = {quote_toml(entry.entry)}"]
        if entry.parameters:
            lines.append(f"parameters = {format_toml_value(entry.parameters)}")
        if entry.layout is not None:
            chosen = entry.layout if entry.layout == "auto" else entry.layout.model_dump(exclude_defaults=True)
            lines.append(f"layout = {format_toml_value(chosen)}")
    return "\n".join(lines) + "\n"


def format_records_toml(entry: RecordsEntry) -> str:
    """Return a ``[records]`` table to append to ``site.toml``."""
    lines = ["", "[records]", f"entry = {quote_toml(entry.entry)}"]
    if entry.person is not None:
        lines.append(f"person = {format_toml_value(entry.person)}")
    if entry.parameters:
        lines.append(f"parameters = {format_toml_value(entry.parameters)}")
    return "\n".join(lines) + "\n"


def format_toml_value(value: object) -> str:
    """Format a value as inline TOML.

    Raises:
        ConfigError: TOML cannot represent the value.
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
    """Return a TOML basic string. TOML uses JSON's escapes, but also requires DEL to be escaped."""
    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")
