"""The tables of the server's database. To change them, also add a revision to ``migrations`` and raise ``VERSION``.

``storage.records`` explains the columns of runs, rounds and participations. ``events`` is the audit log, ``verdict`` a
participation status, ``words`` a masked vector, and ``peer_card`` a site's signed peer record for gossip. Flags are
integers. ``TableCache`` allows no triggers or cascades.
"""

from __future__ import annotations

from typing import Any, Final

import sqlalchemy as sa

VERSION: Final = 43

# STRICT tables accept only SQLite's own type names. PostgreSQL compares bytes, as SQLite does, whatever its locale.
TEXT: Final = sa.Text().with_variant(sa.Text(collation="C"), "postgresql")
INTEGER: Final = sa.BigInteger().with_variant(sa.INTEGER(), "sqlite")
REAL: Final[sa.Double[float]] = sa.Double().with_variant(sa.REAL(), "sqlite")
BLOB: Final = sa.LargeBinary()

METADATA: Final = sa.MetaData()


def _table(name: str, key: str, *items: sa.schema.SchemaItem, has_rowid: bool = True) -> sa.Table:
    options: dict[str, Any] = {"sqlite_strict": True, "sqlite_with_rowid": has_rowid, "implicit_returning": False}
    return sa.Table(name, METADATA, *items, sa.PrimaryKeyConstraint(*key.split(", ")), **options)


def _column(name: str, kind: Any, refers: str = "", *, null: bool = False, default: object = None) -> sa.Column[Any]:
    keys = [sa.ForeignKey(refers)] if refers else []
    constant = None if default is None else sa.text(repr(default))
    return sa.Column(name, kind, *keys, nullable=null, server_default=constant, autoincrement=False)


def _refer_to_round() -> sa.ForeignKeyConstraint:
    return sa.ForeignKeyConstraint(["run", "round"], ["rounds.run", "rounds.number"])


MEMBERS: Final = _table(
    "members",
    "role, name",
    _column("name", TEXT),
    _column("role", TEXT),
    _column("state", TEXT),
    _column("request_pem", TEXT),
    _column("key_sha256", TEXT),
    _column("origin", TEXT),
    _column("certificate_expires", REAL, null=True),
    _column("last_seen", REAL, null=True),
    _column("rejection_rate", REAL, default=0),
    _column("rounds_judged", INTEGER, default=0),
    _column("signing_key", BLOB, null=True),
    _column("peer_card", BLOB, null=True),
    _column("without_data", INTEGER, default=0),
    _column("operator_role", TEXT, default=""),
)
INVITATIONS: Final = _table(
    "invitations",
    "secret_sha256",
    _column("secret_sha256", TEXT),
    _column("name", TEXT),
    _column("role", TEXT),
    _column("approved", INTEGER),
    _column("expires", REAL),
    _column("key_sha256", TEXT, null=True),
    _column("operator_role", TEXT, default=""),
    _column("inviter", TEXT, default=""),
)
RUNS: Final = _table(
    "runs",
    "id",
    _column("id", TEXT),
    _column("name", TEXT),
    _column("state", TEXT),
    _column("reason", TEXT),
    _column("plan_json", TEXT),
    _column("created", REAL),
    _column("initial_sha256", TEXT),
    _column("best_sha256", TEXT, null=True),
    _column("best_value", REAL, null=True),
    _column("extended_after", INTEGER, default=0),
    _column("calibrated_rounds", INTEGER, default=0),
    _column("deletion", TEXT, default=""),
    _column("selection", TEXT, default=""),
    _column("lineage", TEXT, default=""),
    _column("submitter", TEXT, default=""),
    _column("structure", TEXT, null=True),
    _column("waits_for_all", INTEGER, default=0),
    _column("level", INTEGER, null=True),
    _column("must_upgrade", TEXT, default="[]"),
    sa.Index("runs_by_state", "state"),
    sa.Index("runs_by_age", "created", "id"),
)
ROUNDS: Final = _table(
    "rounds",
    "run, number",
    _column("run", TEXT, "runs.id"),
    _column("number", INTEGER),
    _column("state", TEXT),
    _column("reason", TEXT),
    _column("attempt", INTEGER),
    _column("target", INTEGER),
    _column("quorum", INTEGER),
    _column("available", TEXT),
    _column("base_sha256", TEXT),
    _column("base_optimizer_sha256", TEXT, null=True),
    _column("started", REAL),
    _column("finished", REAL, null=True),
    _column("model_sha256", TEXT, null=True),
    _column("optimizer_sha256", TEXT, null=True),
    _column("training_metrics", TEXT),
    _column("evaluation_metrics", TEXT),
    _column("base_aggregator_sha256", TEXT, null=True),
    _column("aggregator_sha256", TEXT, null=True),
    _column("protection", TEXT, default=""),
    _column("account", TEXT, default=""),
    _column("next_clip_norm", REAL, null=True),
    _column("opened_with", TEXT, default=""),
    _column("pooled", TEXT, default=""),
    sa.Index("rounds_by_base", "base_sha256"),
)
PARTICIPATIONS: Final = _table(
    "participations",
    "run, round, phase, site",
    _column("run", TEXT),
    _column("round", INTEGER),
    _column("phase", TEXT),
    _column("site", TEXT),
    _column("verdict", TEXT),
    _column("code", TEXT),
    _column("reason", TEXT),
    _column("num_examples", INTEGER),
    _column("num_steps", INTEGER),
    _column("sha256", TEXT, null=True),
    _column("metrics", TEXT),
    _column("weight", REAL, null=True),
    _column("score", REAL, null=True),
    _column("summed", INTEGER, default=0),
    _column("combined_in", INTEGER, null=True),
    _column("clock", INTEGER, default=0),
    _column("seal", TEXT, default=""),
    _column("allows_repeats", INTEGER, default=0),
    _column("contribution", BLOB, null=True),
    _column("counts", TEXT, default=""),
    _column("privacy_json", TEXT, default=""),
    _column("objections", TEXT, default=""),
    _refer_to_round(),
)
EVENTS: Final = _table(
    "events",
    "seq",
    _column("seq", INTEGER),
    _column("unix_seconds", REAL),
    _column("name", TEXT),
    _column("fields", TEXT),
    _column("digest", TEXT),
)
ROSTERS: Final = _table(
    "rosters",
    "version",
    _column("version", INTEGER),
    _column("signed", BLOB),
    _column("committee", BLOB, null=True),
    _column("submitters", BLOB, null=True),
)
SECURE_SESSIONS: Final = _table(
    "secure_sessions",
    "run, round, attempt",
    _column("run", TEXT),
    _column("round", INTEGER),
    _column("attempt", INTEGER),
    _column("descriptor", BLOB),
    _column("roster_version", INTEGER, "rosters.version"),
    _column("secret", BLOB),
    _column("blamed", BLOB),
    _column("over", INTEGER),
)
SECURE_MESSAGES: Final = _table(
    "secure_messages",
    "seq",
    _column("seq", INTEGER),
    _column("run", TEXT),
    _column("round", INTEGER),
    _column("attempt", INTEGER),
    _column("message", BLOB, null=True),
    _column("words", BLOB, null=True),
    sa.ForeignKeyConstraint(
        ["run", "round", "attempt"], [f"secure_sessions.{name}" for name in ("run", "round", "attempt")]
    ),
)
QUERIES: Final = _table(
    "queries",
    "id",
    _column("id", TEXT),
    _column("name", TEXT),
    _column("state", TEXT),
    _column("reason", TEXT),
    _column("query_json", TEXT),
    _column("created", REAL),
    _column("finished", REAL, null=True),
    _column("attempt", INTEGER),
    _column("answer_json", TEXT),
    _column("submitter", TEXT, default=""),
    _column("number", INTEGER, default=1),
    _column("step_json", TEXT, default=""),
    _column("cohort", TEXT, default="[]"),
    sa.Index("queries_by_state", "state"),
    sa.Index("queries_by_age", "created", "id"),
)
ASKED_SITES: Final = _table(
    "asked_sites",
    "query, site",
    _column("query", TEXT, "queries.id"),
    _column("site", TEXT),
    _column("verdict", TEXT),
    _column("code", TEXT),
    _column("reason", TEXT),
    _column("objections", TEXT, default=""),
)
NOISE_SECRETS: Final = _table(
    "noise_secrets",
    "run, round",
    _column("run", TEXT),
    _column("round", INTEGER),
    _column("secret", BLOB),
    _refer_to_round(),
)
DELIVERIES: Final = _table(
    "deliveries",
    "run, round, sender, receiver",
    _column("run", TEXT),
    _column("round", INTEGER),
    _column("sender", TEXT),
    _column("receiver", TEXT),
    _column("sha256", TEXT),
    _refer_to_round(),
)
NOTICES: Final = _table(
    "notices",
    "run, code, round",
    _column("run", TEXT, "runs.id"),
    _column("code", TEXT),
    _column("round", INTEGER),
    _column("level", TEXT),
    _column("text", TEXT),
)
MAXIMISED_RUNS: Final = _table(
    "maximised_runs",
    "run",
    _column("run", TEXT, "runs.id"),
    _column("best_sha256", TEXT, null=True),
    _column("corrected", INTEGER),
)
PRIVACY_REPORTS: Final = _table(
    "privacy_reports",
    "run, site",
    _column("run", TEXT, "runs.id"),
    _column("site", TEXT),
    _column("round", INTEGER),
    _column("training_epsilon", REAL),
    _column("held_out_epsilon", REAL, null=True),
    _column("delta", REAL),
    _column("disjoint", INTEGER),
    _column("unit", TEXT, default="example"),
    _column("colluders", INTEGER, null=True),
    _column("unmasked_epsilon", REAL, null=True),
)
COMMITTEE_STAGES: Final = _table(
    "committee_stages",
    "run, round",
    _column("run", TEXT),
    _column("round", INTEGER),
    _column("descriptor", BLOB),
    _column("roster_version", INTEGER, "rosters.version"),
    _column("attempt", INTEGER),
    _column("uploads", TEXT, null=True),
    _column("num_rejected", INTEGER),
    _column("ranged", TEXT),
    _column("version", INTEGER, default=1),
    _column("range_attempt", INTEGER, default=0),
    _refer_to_round(),
)
COMMITTEE_FAILURES: Final = _table(
    "committee_failures", "run", _column("run", TEXT, "runs.id"), _column("failures", TEXT)
)
BASE_BLOBS: Final = _table("base_blobs", "run, sha256", _column("run", TEXT, "runs.id"), _column("sha256", TEXT))
TIMELINES: Final = _table(
    "timelines",
    "run, round, phase, site",
    _column("run", TEXT),
    _column("round", INTEGER),
    _column("phase", TEXT),
    _column("site", TEXT),
    _column("activities", TEXT),
    has_rowid=False,
)
TRAFFIC: Final = _table(
    "traffic",
    "run, round, site",
    _column("run", TEXT),
    _column("round", INTEGER),
    _column("site", TEXT),
    _column("download_bytes", INTEGER),
    _column("upload_bytes", INTEGER),
    has_rowid=False,
)
COUNTED_UPDATES: Final = _table(
    "counted_updates",
    "run, site",
    _column("run", TEXT),
    _column("site", TEXT),
    _column("round", INTEGER),
    _column("model_sha256", TEXT),
    _column("counted_in", INTEGER),
    has_rowid=False,
)
MODEL_PATCHES: Final = _table(
    "model_patches",
    "run, round",
    _column("run", TEXT, "runs.id"),
    _column("round", INTEGER),
    _column("base_sha256", TEXT),
    _column("model_sha256", TEXT),
    _column("patch_sha256", TEXT),
    _column("residual_sha256", TEXT),
    _column("patch_bytes", INTEGER),
)
OBJECTS: Final = _table(
    "objects",
    "name",
    _column("name", TEXT),
    _column("object_key", TEXT, null=True),
    _column("num_bytes", INTEGER),
    _column("sha256", TEXT),
    _column("content", BLOB, null=True),
)
OBJECT_NAMESPACE: Final = _table(
    "object_namespace", "namespace", _column("namespace", TEXT), _column("generation", INTEGER)
)
BINDING: Final = _table(
    "binding",
    "id",
    _column("id", TEXT),
    _column("federation", TEXT),
    _column("authority_sha256", TEXT),
    _column("database_name", TEXT),
    _column("storage_name", TEXT),
)
RUN_SITES: Final = _table(
    "run_sites",
    "run, site",
    _column("run", TEXT, "runs.id"),
    _column("site", TEXT),
    _column("status", TEXT),
    _column("first_round", INTEGER),
    _column("offline", INTEGER, default=0),
    _column("num_missed", INTEGER, default=0),
    _column("last_missed", INTEGER, default=0),
    _column("reason", TEXT, default=""),
    _column("warned", INTEGER, default=0),
    _column("num_failures", INTEGER, default=0),
    _column("last_failed", INTEGER, default=0),
    _column("sites_needed", INTEGER, default=0),
)
SIGNATURES: Final = _table(
    "signatures", "study, number", _column("study", TEXT), _column("number", INTEGER), _column("signed", BLOB)
)
STUDY_DECISIONS: Final = _table(
    "study_decisions",
    "study, site",
    _column("study", TEXT),
    _column("site", TEXT),
    _column("sha256", TEXT),
    _column("state", TEXT),
    _column("reason", TEXT),
    _column("readiness", TEXT, default=""),
)
TABULAR_PLANS: Final = _table("tabular_plans", "study", _column("study", TEXT), _column("plan_json", TEXT))
QUERY_SUMS: Final = _table(
    "query_sums",
    "query, number",
    _column("query", TEXT, "queries.id"),
    _column("number", INTEGER),
    _column("counters", BLOB),
    _column("deviation", REAL),
    _column("event_json", TEXT),
    _column("problem", TEXT),
)
QUERY_RESULTS: Final = _table(
    "query_results", "query", _column("query", TEXT, "queries.id"), _column("results_json", TEXT)
)
CODEC_CHANGES: Final = _table(
    "codec_changes",
    "run, kind, site, number",
    _column("run", TEXT, "runs.id"),
    _column("number", INTEGER),
    _column("round", INTEGER),
    _column("kind", TEXT),
    _column("site", TEXT),
    _column("codec", TEXT),
    _column("text", TEXT),
)
ROSTER_MEMBERS: Final = _table(
    "roster_members", "version", _column("version", INTEGER, "rosters.version"), _column("signed", BLOB)
)
LEDGER_STATES: Final = _table("ledger_states", "site", _column("site", TEXT), _column("sealed", BLOB))
RUN_LABELS: Final = _table("run_labels", "run", _column("run", TEXT), _column("labels_json", TEXT))
SITE_CODE: Final = _table(
    "site_code",
    "run, site, first_round",
    _column("run", TEXT, "runs.id"),
    _column("site", TEXT),
    _column("first_round", INTEGER),
    _column("sha256", TEXT),
    _column("libraries", TEXT),
)
BASE_STATES: Final = _table("base_states", "run", _column("run", TEXT), _column("state_json", TEXT))
