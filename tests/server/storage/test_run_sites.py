"""The plan keys for a run's sites, and the migration that gives sites to the runs of earlier releases."""

import json
from contextlib import closing

import pytest
from foedus.plan import Cohort
from foedus.server.storage.database import Store
from foedus.server.storage.database.postgres import PostgresBackend
from foedus.server.storage.database.schema import METADATA
from foedus.server.storage.database.sqlite import SQLiteBackend
from foedus.server.storage.run_sites import RunSiteRecords
from old_schemas import create_old_schema
from pydantic import ValidationError

RELEASED_SCHEMA = 21


def test_unused_keys_are_not_serialised():
    assert not {"sites", "exclude", "reconnect_seconds"} & Cohort(sites=(), exclude=()).model_dump().keys()
    cohort = Cohort(sites=("a",), exclude=("b",), reconnect_seconds=0)
    assert Cohort.model_validate_json(cohort.model_dump_json()) == cohort


@pytest.mark.parametrize(
    ("values", "text"),
    [
        ({"sites": ("a", "a")}, "lists 'a' more than once"),
        ({"sites": ("a", "b"), "exclude": ("b",)}, "'b' is in both"),
        ({"sites": ("a", "b"), "quorum": 3}, "names 2 sites, but a round needs 3"),
    ],
)
def test_contradictory_names_are_refused(values, text):
    with pytest.raises(ValidationError, match=text):
        Cohort(**values)


def insert(db, table, **values):
    db.insert(METADATA.tables[table], **values)


def write_released_run(db):
    """Round 1 samples "an" and leaves out "anna". Then "gone" leaves, and two sites join, of which one contributes."""
    for name in ("an", "anna", "gone", "late", "failing", "other"):
        insert(db, "members", name=name, role="site", state="active", request_pem="", key_sha256="", origin="")
    insert(db, "runs", id="r", name="r", state="running", reason="", plan_json="{}", created=0, initial_sha256="")
    blank = {"run": "r", "reason": ""}
    for number, available in ((1, ["an", "anna", "gone"]), (2, ["an", "anna", "failing", "late"])):
        counts = {"attempt": 1, "target": 1, "quorum": 1, "started": 0}
        texts = {"state": "evaluated", "base_sha256": "", "training_metrics": "{}", "evaluation_metrics": "{}"}
        insert(db, "rounds", number=number, available=json.dumps(available), **blank, **counts, **texts)
    for round, site, verdict in ((1, "an", "accepted"), (2, "late", "accepted"), (2, "failing", "refused")):
        rest = {"phase": "train", "code": "", "num_examples": 0, "num_steps": 0, "metrics": "{}"}
        insert(db, "participations", round=round, site=site, verdict=verdict, **blank, **rest)


@pytest.mark.sample("sqlite")
@pytest.mark.parametrize("backend", ["sqlite", "postgres"])
def test_released_run_gets_its_sites(backend, tmp_path, request):
    url = request.getfixturevalue("postgres").create_database() if backend == "postgres" else None

    def connect():
        return PostgresBackend(url) if url else SQLiteBackend(tmp_path / "foedus.db")

    with create_old_schema(connect(), RELEASED_SCHEMA) as store, store.transaction("writing a run") as db:
        assert "run_sites" not in store.list_tables()
        write_released_run(db)
    with closing(Store(connect())) as store:
        found = {site: (r.status, r.first_round, r.offline) for site, r in RunSiteRecords(store).all("r").items()}
    assert found == {
        "an": ("member", 1, False),
        "anna": ("member", 1, False),
        "gone": ("member", 1, True),
        "late": ("member", 2, False),
        "failing": ("optional", 2, False),
    }
