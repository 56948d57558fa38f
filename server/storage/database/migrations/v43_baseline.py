"""Baseline: bring any of the schemas 9 to 42 to schema 43. They only lack tables, columns and indexes."""

from __future__ import annotations

from typing import Any

import sqlalchemy as sa
from alembic import op

revision = "43"
down_revision = None

_TYPES: dict[str, Any] = {
    "text": sa.Text().with_variant(sa.Text(collation="C"), "postgresql"),
    "int": sa.BigInteger().with_variant(sa.INTEGER(), "sqlite"),
    "real": sa.Double().with_variant(sa.REAL(), "sqlite"),
    "blob": sa.LargeBinary(),
}
# The columns that schema 9 lacks, by table. Each is "NAME TYPE", followed by its default unless it is required.
_COLUMNS = {
    "members": "without_data int 0, operator_role text ''",
    "invitations": "operator_role text '', inviter text ''",
    "runs": "extended_after int 0, calibrated_rounds int 0, deletion text '', selection text '', lineage text '', "
    "submitter text '', structure text NULL, waits_for_all int 0, level int NULL, must_upgrade text '[]'",
    "rounds": "opened_with text '', pooled text ''",
    "participations": "allows_repeats int 0, contribution blob NULL, counts text '', privacy_json text '', "
    "objections text ''",
    "rosters": "committee blob NULL, submitters blob NULL",
    "queries": "submitter text '', number int 1, step_json text '', cohort text '[]'",
    "asked_sites": "objections text ''",
    "notices": "run text, code text, round int, level text, text text",
    "maximised_runs": "run text, best_sha256 text NULL, corrected int",
    "privacy_reports": "run text, site text, round int, training_epsilon real, held_out_epsilon real NULL, delta real, "
    "disjoint int, unit text 'example', colluders int NULL, unmasked_epsilon real NULL",
    "committee_stages": "run text, round int, descriptor blob, roster_version int, attempt int, uploads text NULL, "
    "num_rejected int, ranged text, version int 1, range_attempt int 0",
    "committee_failures": "run text, failures text",
    "base_blobs": "run text, sha256 text",
    "timelines": "run text, round int, phase text, site text, activities text",
    "traffic": "run text, round int, site text, download_bytes int, upload_bytes int",
    "counted_updates": "run text, site text, round int, model_sha256 text, counted_in int",
    "model_patches": "run text, round int, base_sha256 text, model_sha256 text, patch_sha256 text, "
    "residual_sha256 text, patch_bytes int",
    "objects": "name text, object_key text NULL, num_bytes int, sha256 text, content blob NULL",
    "object_namespace": "namespace text, generation int",
    "binding": "id text, federation text, authority_sha256 text, database_name text, storage_name text",
    "run_sites": "run text, site text, status text, first_round int, offline int 0, num_missed int 0, "
    "last_missed int 0, reason text '', warned int 0, num_failures int 0, last_failed int 0, sites_needed int 0",
    "signatures": "study text, number int, signed blob",
    "study_decisions": "study text, site text, sha256 text, state text, reason text, readiness text ''",
    "tabular_plans": "study text, plan_json text",
    "query_sums": "query text, number int, counters blob, deviation real, event_json text, problem text",
    "query_results": "query text, results_json text",
    "codec_changes": "run text, number int, round int, kind text, site text, codec text, text text",
    "roster_members": "version int, signed blob",
    "ledger_states": "site text, sealed blob",
    "run_labels": "run text, labels_json text",
    "site_code": "run text, site text, first_round int, sha256 text, libraries text",
    "base_states": "run text, state_json text",
}
_RUN, _QUERY = ("run", "runs.id"), ("query", "queries.id")
# The primary key and the foreign keys of the tables that schema 9 lacks.
_KEYS: dict[str, tuple[str, list[tuple[str, str]]]] = {
    "notices": ("run code round", [_RUN]),
    "maximised_runs": ("run", [_RUN]),
    "privacy_reports": ("run site", [_RUN]),
    "committee_stages": (
        "run round",
        [("roster_version", "rosters.version"), ("run round", "rounds.run rounds.number")],
    ),
    "committee_failures": ("run", [_RUN]),
    "base_blobs": ("run sha256", [_RUN]),
    "timelines": ("run round phase site", []),
    "traffic": ("run round site", []),
    "counted_updates": ("run site", []),
    "model_patches": ("run round", [_RUN]),
    "objects": ("name", []),
    "object_namespace": ("namespace", []),
    "binding": ("id", []),
    "run_sites": ("run site", [_RUN]),
    "signatures": ("study number", []),
    "study_decisions": ("study site", []),
    "tabular_plans": ("study", []),
    "query_sums": ("query number", [_QUERY]),
    "query_results": ("query", [_QUERY]),
    "codec_changes": ("run kind site number", [_RUN]),
    "roster_members": ("version", [("version", "rosters.version")]),
    "ledger_states": ("site", []),
    "run_labels": ("run", []),
    "site_code": ("run site first_round", [_RUN]),
    "base_states": ("run", []),
}
_WITHOUT_ROWID = ("timelines", "traffic", "counted_updates")
# The statements that fill a column after it has been added. Only SQLite databases can lack "maximised_runs".
_CONTENTS = {
    ("maximised_runs", "run"): [
        """INSERT INTO maximised_runs SELECT id, best_sha256, 0 FROM runs
        WHERE json_extract(plan_json, '$.evaluation.goal') IS NULL
        AND json_extract(plan_json, '$.evaluation.metric') <> 'loss'"""
    ],
    ("run_sites", "run"): [
        """INSERT INTO run_sites (run, site, status, first_round)
        SELECT run, members.name, 'member', 1 FROM rounds JOIN runs ON id = run JOIN members ON role = 'site'
        WHERE number = 1 AND deletion = '' AND replace(available, '"' || members.name || '"', '') <> available""",
        """INSERT INTO run_sites (run, site, status, first_round)
        SELECT run, site,
            CASE WHEN count(*) FILTER (WHERE verdict = 'accepted' AND phase <> 'evaluate') > 0
            THEN 'member' ELSE 'optional' END,
            min(round)
        FROM participations JOIN runs ON id = run WHERE deletion = '' GROUP BY run, site ON CONFLICT DO NOTHING""",
        """UPDATE run_sites SET offline = 1 WHERE EXISTS (
        SELECT 1 FROM rounds WHERE rounds.run = run_sites.run
        AND number = (SELECT max(number) FROM rounds AS later WHERE later.run = run_sites.run)
        AND replace(available, '"' || site || '"', '') = available)""",
    ],
    ("members", "operator_role"): ["UPDATE members SET operator_role = 'administrator' WHERE role = 'operator'"],
    ("invitations", "operator_role"): [
        "UPDATE invitations SET operator_role = 'administrator' WHERE role = 'operator'"
    ],
}


def upgrade() -> None:
    """Add what the database lacks."""
    inspector = sa.inspect(op.get_bind())
    found = {table: {one["name"] for one in columns} for (_, table), columns in inspector.get_multi_columns().items()}
    for table, entries in _COLUMNS.items():
        columns = [_make_column(*entry.split()) for entry in entries.split(", ")]
        if table not in found:
            _create_table(table, columns)
            continue
        for column in columns:
            if column.name not in found[table]:
                op.add_column(table, column)
    for (table, name), statements in _CONTENTS.items():
        for statement in statements if name not in found.get(table, ()) else ():
            op.execute(statement)
    for table in ("runs", "queries"):
        op.create_index(f"{table}_by_state", table, ["state"])
        op.create_index(f"{table}_by_age", table, ["created", "id"])
    op.create_index("rounds_by_base", "rounds", ["base_sha256"])


def _make_column(name: str, kind: str, default: str = "") -> sa.Column[Any]:
    constant = None if default in ("", "NULL") else sa.text(default)
    return sa.Column(name, _TYPES[kind], nullable=default == "NULL", server_default=constant, autoincrement=False)


def _create_table(table: str, columns: list[sa.Column[Any]]) -> None:
    key, references = _KEYS[table]
    op.create_table(
        table,
        *columns,
        sa.PrimaryKeyConstraint(*key.split()),
        *(sa.ForeignKeyConstraint(ours.split(), theirs.split()) for ours, theirs in references),
        sqlite_strict=True,
        sqlite_with_rowid=table not in _WITHOUT_ROWID,
    )
