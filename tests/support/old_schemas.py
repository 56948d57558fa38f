"""The schemas 1 to 42 of the server's database, as the scripts with which the releases up to 0.7.0 created them."""

import re
from contextlib import closing, contextmanager

from foedus.server.storage.database import Store

POSTGRES_WORDS = {
    r"\bTEXT\b": 'TEXT COLLATE "C"',
    r"\bINTEGER\b": "BIGINT",
    r"\bREAL\b": "DOUBLE PRECISION",
    r"\bBLOB\b": "BYTEA",
    r" STRICT\b|, WITHOUT ROWID\b": "",
    r"json_extract\(.*?\)": "''",  # the tables are still empty
}
SCRIPTS = (
    """
    CREATE TABLE members (
        name TEXT NOT NULL,
        role TEXT NOT NULL,
        state TEXT NOT NULL,
        request_pem TEXT NOT NULL,
        key_sha256 TEXT NOT NULL,
        origin TEXT NOT NULL,
        certificate_expires REAL,
        last_seen REAL,
        PRIMARY KEY (role, name)
    ) STRICT;
    CREATE TABLE invitations (
        secret_sha256 TEXT PRIMARY KEY,
        name TEXT NOT NULL,
        role TEXT NOT NULL,
        approved INTEGER NOT NULL,
        expires REAL NOT NULL,
        key_sha256 TEXT
    ) STRICT;
    CREATE TABLE runs (
        id TEXT PRIMARY KEY,
        name TEXT NOT NULL,
        state TEXT NOT NULL,
        reason TEXT NOT NULL,
        plan_json TEXT NOT NULL,
        created REAL NOT NULL,
        initial_sha256 TEXT NOT NULL,
        best_sha256 TEXT,
        best_value REAL
    ) STRICT;
    CREATE TABLE rounds (
        run TEXT NOT NULL REFERENCES runs,
        number INTEGER NOT NULL,
        state TEXT NOT NULL,
        reason TEXT NOT NULL,
        attempt INTEGER NOT NULL,
        target INTEGER NOT NULL,
        quorum INTEGER NOT NULL,
        available TEXT NOT NULL,
        base_sha256 TEXT NOT NULL,
        base_optimizer_sha256 TEXT,
        started REAL NOT NULL,
        finished REAL,
        model_sha256 TEXT,
        optimizer_sha256 TEXT,
        training_metrics TEXT NOT NULL,
        evaluation_metrics TEXT NOT NULL,
        PRIMARY KEY (run, number)
    ) STRICT;
    CREATE TABLE participations (
        run TEXT NOT NULL,
        round INTEGER NOT NULL,
        phase TEXT NOT NULL,
        site TEXT NOT NULL,
        verdict TEXT NOT NULL,
        code TEXT NOT NULL,
        reason TEXT NOT NULL,
        num_examples INTEGER NOT NULL,
        num_steps INTEGER NOT NULL,
        sha256 TEXT,
        metrics TEXT NOT NULL,
        PRIMARY KEY (run, round, phase, site),
        FOREIGN KEY (run, round) REFERENCES rounds
    ) STRICT;
    CREATE TABLE events (
        seq INTEGER PRIMARY KEY,
        unix_seconds REAL NOT NULL,
        name TEXT NOT NULL,
        fields TEXT NOT NULL,
        digest TEXT NOT NULL
    ) STRICT;
    """,
    """
    ALTER TABLE rounds ADD COLUMN base_aggregator_sha256 TEXT;
    ALTER TABLE rounds ADD COLUMN aggregator_sha256 TEXT;
    ALTER TABLE participations ADD COLUMN weight REAL;
    ALTER TABLE participations ADD COLUMN score REAL;
    ALTER TABLE members ADD COLUMN rejection_rate REAL NOT NULL DEFAULT 0;
    ALTER TABLE members ADD COLUMN rounds_judged INTEGER NOT NULL DEFAULT 0;
    """,
    """
    ALTER TABLE members ADD COLUMN signing_key BLOB;
    CREATE TABLE rosters (
        version INTEGER PRIMARY KEY,
        signed BLOB NOT NULL
    ) STRICT;
    CREATE TABLE secure_sessions (
        run TEXT NOT NULL,
        round INTEGER NOT NULL,
        attempt INTEGER NOT NULL,
        descriptor BLOB NOT NULL,
        roster_version INTEGER NOT NULL REFERENCES rosters,
        secret BLOB NOT NULL,
        blamed BLOB NOT NULL,
        over INTEGER NOT NULL,
        PRIMARY KEY (run, round, attempt)
    ) STRICT;
    CREATE TABLE secure_messages (
        seq INTEGER PRIMARY KEY,
        run TEXT NOT NULL,
        round INTEGER NOT NULL,
        attempt INTEGER NOT NULL,
        message BLOB,
        words BLOB,
        FOREIGN KEY (run, round, attempt) REFERENCES secure_sessions
    ) STRICT;
    CREATE TABLE queries (
        id TEXT PRIMARY KEY,
        name TEXT NOT NULL,
        state TEXT NOT NULL,
        reason TEXT NOT NULL,
        query_json TEXT NOT NULL,
        created REAL NOT NULL,
        finished REAL,
        attempt INTEGER NOT NULL,
        answer_json TEXT NOT NULL
    ) STRICT;
    CREATE TABLE asked_sites (
        query TEXT NOT NULL REFERENCES queries,
        site TEXT NOT NULL,
        verdict TEXT NOT NULL,
        code TEXT NOT NULL,
        reason TEXT NOT NULL,
        PRIMARY KEY (query, site)
    ) STRICT;
    """,
    """
    ALTER TABLE rounds ADD COLUMN protection TEXT NOT NULL DEFAULT '';
    UPDATE rounds SET protection = (SELECT json_extract(plan_json, '$.protection') FROM runs WHERE id = rounds.run);
    ALTER TABLE participations ADD COLUMN summed INTEGER NOT NULL DEFAULT 0;
    """,
    """
    ALTER TABLE rounds ADD COLUMN account TEXT NOT NULL DEFAULT '';
    ALTER TABLE rounds ADD COLUMN next_clip_norm REAL;
    CREATE TABLE noise_secrets (
        run TEXT NOT NULL,
        round INTEGER NOT NULL,
        secret BLOB NOT NULL,
        PRIMARY KEY (run, round),
        FOREIGN KEY (run, round) REFERENCES rounds
    ) STRICT;
    """,
    """
    ALTER TABLE participations ADD COLUMN combined_in INTEGER;
    """,
    """
    ALTER TABLE participations ADD COLUMN clock INTEGER NOT NULL DEFAULT 0;
    """,
    """
    ALTER TABLE members ADD COLUMN peer_card BLOB;
    CREATE TABLE deliveries (
        run TEXT NOT NULL,
        round INTEGER NOT NULL,
        sender TEXT NOT NULL,
        receiver TEXT NOT NULL,
        sha256 TEXT NOT NULL,
        PRIMARY KEY (run, round, sender, receiver),
        FOREIGN KEY (run, round) REFERENCES rounds
    ) STRICT;
    """,
    """
    ALTER TABLE participations ADD COLUMN seal TEXT NOT NULL DEFAULT '';
    """,
    """
    CREATE TABLE notices (
        run TEXT NOT NULL REFERENCES runs,
        code TEXT NOT NULL,
        round INTEGER NOT NULL,
        level TEXT NOT NULL,
        text TEXT NOT NULL,
        PRIMARY KEY (run, code, round)
    ) STRICT;
    """,
    """
    CREATE TABLE maximised_runs (
        run TEXT PRIMARY KEY REFERENCES runs,
        best_sha256 TEXT,
        corrected INTEGER NOT NULL
    ) STRICT;
    INSERT INTO maximised_runs SELECT id, best_sha256, 0 FROM runs
        WHERE json_extract(plan_json, '$.evaluation.goal') IS NULL
        AND json_extract(plan_json, '$.evaluation.metric') <> 'loss';
    """,
    """
    CREATE TABLE privacy_reports (
        run TEXT NOT NULL REFERENCES runs,
        site TEXT NOT NULL,
        round INTEGER NOT NULL,
        training_epsilon REAL NOT NULL,
        held_out_epsilon REAL,
        delta REAL NOT NULL,
        disjoint INTEGER NOT NULL,
        PRIMARY KEY (run, site)
    ) STRICT;
    """,
    """
    ALTER TABLE participations ADD COLUMN allows_repeats INTEGER NOT NULL DEFAULT 0;
    """,
    """
    ALTER TABLE runs ADD COLUMN extended_after INTEGER NOT NULL DEFAULT 0;
    ALTER TABLE runs ADD COLUMN calibrated_rounds INTEGER NOT NULL DEFAULT 0;
    ALTER TABLE runs ADD COLUMN deletion TEXT NOT NULL DEFAULT '';
    """,
    """
    ALTER TABLE rosters ADD COLUMN committee BLOB;
    ALTER TABLE participations ADD COLUMN contribution BLOB;
    CREATE TABLE committee_stages (
        run TEXT NOT NULL,
        round INTEGER NOT NULL,
        descriptor BLOB NOT NULL,
        roster_version INTEGER NOT NULL REFERENCES rosters,
        attempt INTEGER NOT NULL,
        uploads TEXT,
        num_rejected INTEGER NOT NULL,
        ranged TEXT NOT NULL,
        PRIMARY KEY (run, round),
        FOREIGN KEY (run, round) REFERENCES rounds
    ) STRICT;
    CREATE TABLE committee_failures (
        run TEXT PRIMARY KEY REFERENCES runs,
        failures TEXT NOT NULL
    ) STRICT;
    ALTER TABLE members ADD COLUMN without_data INTEGER NOT NULL DEFAULT 0;
    """,
    """
    CREATE TABLE base_blobs (
        run TEXT NOT NULL REFERENCES runs,
        sha256 TEXT NOT NULL,
        PRIMARY KEY (run, sha256)
    ) STRICT;
    """,
    """
    CREATE TABLE timelines (
        run TEXT NOT NULL,
        round INTEGER NOT NULL,
        phase TEXT NOT NULL,
        site TEXT NOT NULL,
        activities TEXT NOT NULL,
        PRIMARY KEY (run, round, phase, site)
    ) STRICT, WITHOUT ROWID;
    CREATE TABLE traffic (
        run TEXT NOT NULL,
        round INTEGER NOT NULL,
        site TEXT NOT NULL,
        download_bytes INTEGER NOT NULL,
        upload_bytes INTEGER NOT NULL,
        PRIMARY KEY (run, round, site)
    ) STRICT, WITHOUT ROWID;
    """,
    """
    CREATE TABLE counted_updates (
        run TEXT NOT NULL,
        site TEXT NOT NULL,
        round INTEGER NOT NULL,
        model_sha256 TEXT NOT NULL,
        counted_in INTEGER NOT NULL,
        PRIMARY KEY (run, site)
    ) STRICT, WITHOUT ROWID;
    """,
    """
    CREATE TABLE model_patches (
        run TEXT NOT NULL REFERENCES runs,
        round INTEGER NOT NULL,
        base_sha256 TEXT NOT NULL,
        model_sha256 TEXT NOT NULL,
        patch_sha256 TEXT NOT NULL,
        residual_sha256 TEXT NOT NULL,
        patch_bytes INTEGER NOT NULL,
        PRIMARY KEY (run, round)
    ) STRICT;
    """,
    """
    CREATE TABLE objects (
        name TEXT PRIMARY KEY,
        object_key TEXT,
        num_bytes INTEGER NOT NULL,
        sha256 TEXT NOT NULL,
        content BLOB
    ) STRICT;
    CREATE TABLE object_namespace (
        namespace TEXT PRIMARY KEY,
        generation INTEGER NOT NULL
    ) STRICT;
    """,
    """
    CREATE TABLE binding (
        id TEXT PRIMARY KEY,
        federation TEXT NOT NULL,
        authority_sha256 TEXT NOT NULL,
        database_name TEXT NOT NULL,
        storage_name TEXT NOT NULL
    ) STRICT;
    """,
    """
    ALTER TABLE rounds ADD COLUMN opened_with TEXT NOT NULL DEFAULT '';
    CREATE TABLE run_sites (
        run TEXT NOT NULL REFERENCES runs,
        site TEXT NOT NULL,
        status TEXT NOT NULL,
        first_round INTEGER NOT NULL,
        offline INTEGER NOT NULL DEFAULT 0,
        num_missed INTEGER NOT NULL DEFAULT 0,
        last_missed INTEGER NOT NULL DEFAULT 0,
        reason TEXT NOT NULL DEFAULT '',
        warned INTEGER NOT NULL DEFAULT 0,
        num_failures INTEGER NOT NULL DEFAULT 0,
        last_failed INTEGER NOT NULL DEFAULT 0,
        PRIMARY KEY (run, site)
    ) STRICT;
    INSERT INTO run_sites (run, site, status, first_round)
        SELECT run, members.name, 'member', 1 FROM rounds JOIN runs ON id = run JOIN members ON role = 'site'
        WHERE number = 1 AND deletion = '' AND replace(available, '"' || members.name || '"', '') <> available;
    INSERT INTO run_sites (run, site, status, first_round)
        SELECT run, site,
            CASE WHEN count(*) FILTER (WHERE verdict = 'accepted' AND phase <> 'evaluate') > 0
            THEN 'member' ELSE 'optional' END,
            min(round)
        FROM participations JOIN runs ON id = run WHERE deletion = '' GROUP BY run, site
        ON CONFLICT DO NOTHING;
    UPDATE run_sites SET offline = 1 WHERE EXISTS (
        SELECT 1 FROM rounds WHERE rounds.run = run_sites.run
        AND number = (SELECT max(number) FROM rounds AS later WHERE later.run = run_sites.run)
        AND replace(available, '"' || site || '"', '') = available);
    """,
    """
    ALTER TABLE runs ADD COLUMN selection TEXT NOT NULL DEFAULT '';
    """,
    """
    ALTER TABLE committee_stages ADD COLUMN version INTEGER NOT NULL DEFAULT 1;
    ALTER TABLE committee_stages ADD COLUMN range_attempt INTEGER NOT NULL DEFAULT 0;
    """,
    """
    ALTER TABLE participations ADD COLUMN counts TEXT NOT NULL DEFAULT '';
    ALTER TABLE rounds ADD COLUMN pooled TEXT NOT NULL DEFAULT '';
    """,
    """
    ALTER TABLE privacy_reports ADD COLUMN unit TEXT NOT NULL DEFAULT 'example';
    ALTER TABLE runs ADD COLUMN lineage TEXT NOT NULL DEFAULT '';
    """,
    """
    ALTER TABLE privacy_reports ADD COLUMN colluders INTEGER;
    ALTER TABLE privacy_reports ADD COLUMN unmasked_epsilon REAL;
    """,
    """
    ALTER TABLE members ADD COLUMN operator_role TEXT NOT NULL DEFAULT '';
    UPDATE members SET operator_role = 'administrator' WHERE role = 'operator';
    ALTER TABLE invitations ADD COLUMN operator_role TEXT NOT NULL DEFAULT '';
    UPDATE invitations SET operator_role = 'administrator' WHERE role = 'operator';
    ALTER TABLE invitations ADD COLUMN inviter TEXT NOT NULL DEFAULT '';
    ALTER TABLE runs ADD COLUMN submitter TEXT NOT NULL DEFAULT '';
    ALTER TABLE queries ADD COLUMN submitter TEXT NOT NULL DEFAULT '';
    """,
    """
    ALTER TABLE rosters ADD COLUMN submitters BLOB;
    CREATE TABLE signatures (
        study TEXT NOT NULL,
        number INTEGER NOT NULL,
        signed BLOB NOT NULL,
        PRIMARY KEY (study, number)
    ) STRICT;
    """,
    """
    CREATE TABLE study_decisions (
        study TEXT NOT NULL,
        site TEXT NOT NULL,
        sha256 TEXT NOT NULL,
        state TEXT NOT NULL,
        reason TEXT NOT NULL,
        PRIMARY KEY (study, site)
    ) STRICT;
    CREATE TABLE tabular_plans (study TEXT PRIMARY KEY, plan_json TEXT NOT NULL) STRICT;
    """,
    """
    ALTER TABLE queries ADD COLUMN number INTEGER NOT NULL DEFAULT 1;
    ALTER TABLE queries ADD COLUMN step_json TEXT NOT NULL DEFAULT '';
    ALTER TABLE queries ADD COLUMN cohort TEXT NOT NULL DEFAULT '[]';
    CREATE TABLE query_sums (
        query TEXT NOT NULL REFERENCES queries,
        number INTEGER NOT NULL,
        counters BLOB NOT NULL,
        deviation REAL NOT NULL,
        event_json TEXT NOT NULL,
        problem TEXT NOT NULL,
        PRIMARY KEY (query, number)
    ) STRICT;
    CREATE TABLE query_results (query TEXT PRIMARY KEY REFERENCES queries, results_json TEXT NOT NULL) STRICT;
    """,
    """
    CREATE TABLE codec_changes (
        run TEXT NOT NULL REFERENCES runs,
        number INTEGER NOT NULL,
        round INTEGER NOT NULL,
        kind TEXT NOT NULL,
        site TEXT NOT NULL,
        codec TEXT NOT NULL,
        text TEXT NOT NULL,
        PRIMARY KEY (run, kind, site, number)
    ) STRICT;
    """,
    """
    CREATE TABLE roster_members (version INTEGER PRIMARY KEY REFERENCES rosters, signed BLOB NOT NULL) STRICT;
    """,
    """
    ALTER TABLE participations ADD COLUMN privacy_json TEXT NOT NULL DEFAULT '';
    """,
    """
    ALTER TABLE participations ADD COLUMN objections TEXT NOT NULL DEFAULT '';
    ALTER TABLE asked_sites ADD COLUMN objections TEXT NOT NULL DEFAULT '';
    ALTER TABLE run_sites ADD COLUMN sites_needed INTEGER NOT NULL DEFAULT 0;
    """,
    """
    CREATE TABLE ledger_states (site TEXT PRIMARY KEY, sealed BLOB NOT NULL) STRICT;
    """,
    """
    CREATE TABLE run_labels (run TEXT PRIMARY KEY, labels_json TEXT NOT NULL) STRICT;
    """,
    """
    CREATE TABLE site_code (
        run TEXT NOT NULL REFERENCES runs,
        site TEXT NOT NULL,
        first_round INTEGER NOT NULL,
        sha256 TEXT NOT NULL,
        libraries TEXT NOT NULL,
        PRIMARY KEY (run, site, first_round)
    ) STRICT;
    """,
    """
    CREATE TABLE base_states (run TEXT PRIMARY KEY, state_json TEXT NOT NULL) STRICT;
    """,
    """
    ALTER TABLE runs ADD COLUMN structure TEXT;
    """,
    """
    ALTER TABLE runs ADD COLUMN waits_for_all INTEGER NOT NULL DEFAULT 0;
    ALTER TABLE study_decisions ADD COLUMN readiness TEXT NOT NULL DEFAULT '';
    """,
    """
    ALTER TABLE runs ADD COLUMN level INTEGER;
    ALTER TABLE runs ADD COLUMN must_upgrade TEXT NOT NULL DEFAULT '[]';
    """,
)


@contextmanager
def create_old_schema(backend, version):
    """Yield a store on an empty back end, which has got the tables of an earlier schema."""
    script = "".join(SCRIPTS[:version])
    with closing(Store(backend, migrate=False)) as store:
        if backend.dialect == "sqlite":
            backend.connection.executescript(script)
        else:
            for word, replacement in POSTGRES_WORDS.items():
                script = re.sub(word, replacement, script)
            backend.connection.execute(script)
        backend.write_version(version)
        yield store
