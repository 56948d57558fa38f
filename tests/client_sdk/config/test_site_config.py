import tomllib

import pytest
from foedus.client_sdk.config import SiteConfig, TaskEntry, format_site_toml, format_toml_value
from foedus.client_sdk.storage.home import Credentials, SiteHome
from foedus.core.configuration import load
from foedus.errors import ConfigError
from hypothesis import given
from hypothesis import strategies as st

MINIMAL = 'name = "berlin"\nfederation = "hearts"\nserver = "fed.example.org:8443"\n'


@pytest.fixture
def read(tmp_path):
    def read(text, model=SiteConfig):
        path = tmp_path / "site.toml"
        path.write_text(text)
        return load(model, path)

    return read


def test_a_full_site(read):
    config = read(
        MINIMAL
        + 'log_level = "debug"\n'
        + '[tasks.heart]\nentry = "clinic.tasks:make"\nparameters = { rows = 3, path = "x.csv" }\n'
        + '[tasks.lung]\nentry = "code/lung.py:task"\n'
    )
    assert config.tasks["heart"].parameters == {"rows": 3, "path": "x.csv"}
    assert config.tasks["lung"].entry == "code/lung.py:task"
    assert config.log_level == "debug"


def test_retired_keys_are_ignored_with_one_warning(read, caplog):
    tables = {
        "": {"keep_free_bytes": 5, "worker_idle_seconds": 1},
        "[cluster]": {"keep_checkpoints": 9, "max_restarts": 0},
        "[cluster.observe]": {"every_steps": 2, "max_overhead": 1, "straggler_ratio": 9},
    }
    lines = [line for name, keys in tables.items() for line in (name, *(f"{k} = {v}" for k, v in keys.items()))]
    config, _ = (read(MINIMAL + "\n".join(lines)) for _ in range(2))
    assert config.model_dump() == read(MINIMAL).model_dump()
    assert (config.worker_idle_seconds, config.cluster.max_restarts, config.cluster.observe.every_steps) == (600, 3, 50)
    (warning,) = caplog.messages
    assert all(key in warning for keys in tables.values() for key in keys)


def test_a_worker_outlasts_the_idle_ranks_of_its_cluster(read):
    assert read(MINIMAL + "cluster.idle_seconds = 3600").worker_idle_seconds == 3600


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (MINIMAL.replace("8443", "port"), "server: 'fed.example.org:port' is not the address"),
        (MINIMAL.replace("berlin", "Berlin!"), "name"),
        (MINIMAL + "tokens = 1\n", "tokens is not a known key"),
        (MINIMAL + '[tasks.heart]\nentry = "clinic.tasks"\n', "tasks.heart.entry"),
        ("", "name is missing"),
    ],
)
def test_mistakes_are_named(read, text, message):
    with pytest.raises(ConfigError, match=r"site\.toml") as caught:
        read(text)
    assert message in str(caught.value)


def test_a_written_site_reads_back(read):
    odd = TaskEntry(entry='odd "folder"\\t.py:task')
    config = read(format_site_toml("berlin", "hearts", "h:1", {"heart": odd, "a.b": TaskEntry(entry="m:t")}))
    assert config.tasks["heart"].entry == 'odd "folder"\\t.py:task'
    assert config.tasks["a.b"].entry == "m:t"
    assert read(format_site_toml("berlin", "hearts", "h:1", {})).tasks == {}


text = st.text(st.characters(exclude_categories=["Cs"]))
values = st.recursive(
    text | st.booleans() | st.integers(-(2**63), 2**63 - 1) | st.floats(allow_nan=False),
    lambda inner: st.lists(inner) | st.dictionaries(text, inner),
    max_leaves=8,
)


@pytest.mark.slow
@given(st.dictionaries(text, values))
def test_any_parameters_survive_being_written(parameters):
    entry = TaskEntry(entry="m:t", parameters=parameters)
    written = tomllib.loads(format_site_toml("berlin", "hearts", "h:1", {"heart": entry}))
    assert SiteConfig.model_validate(written).tasks["heart"] == entry


def test_what_toml_cannot_hold_is_refused():
    with pytest.raises(ConfigError, match="None cannot be written"):
        format_toml_value({"x": [None]})


def test_a_home_is_private_and_says_when_it_is_not_enrolled(tmp_path):
    home = SiteHome(tmp_path / "home")
    home.create()
    assert {p.name for p in home.path.iterdir()} == {"outbox", "models", "checkpoints"}
    assert home.path.stat().st_mode & 0o077 == 0
    with pytest.raises(ConfigError, match="not enrolled"):
        home.credentials()
    for path in (home.authority, home.certificate, home.key):
        path.write_bytes(path.name.encode())
    with pytest.raises(ConfigError, match=r"authority\.pem is not a PEM certificate"):
        home.credentials()
    labels = {home.authority: "CERTIFICATE", home.certificate: "CERTIFICATE", home.key: "PRIVATE KEY"}
    for path, label in labels.items():
        path.write_text(f"-----BEGIN {label}-----\n{path.name}\n-----END {label}-----\n")
    assert home.credentials() == Credentials(*(path.read_bytes() for path in labels))
    assert "key.pem" not in repr(home.credentials())
