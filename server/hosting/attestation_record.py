"""The audit log's record of the attestation settings.

Each server has its own ``server.toml``. The record keeps a standby with an outdated copy from admitting every site.
"""

from __future__ import annotations

import hashlib
import json

from sqlalchemy import select

from ...errors import ConfigError
from ..config import AttestationSettings
from ..storage.audit_log import append_event
from ..storage.database import Store
from ..storage.database.schema import EVENTS


def record_attestation_settings(store: Store, settings: AttestationSettings | None, now: float) -> None:
    """Log a change of the settings. Raise ConfigError if they are missing although attestation was required."""
    entries = select(EVENTS.c.fields).where(EVENTS.c.name == "attestation_configured")
    rows = store.query(entries.order_by(EVENTS.c.seq.desc()).limit(1))
    recorded = json.loads(rows[0]["fields"]) if rows else {}
    if settings is None:
        if recorded.get("required"):
            raise ConfigError(
                "this federation requires attestation, but server.toml has no [attestation] table",
                hint="copy the table from the server that ran last, or write one with required = false",
            )
        return
    sha256 = hashlib.sha256(settings.model_dump_json().encode()).hexdigest()
    if sha256 != recorded.get("settings_sha256"):
        names = [reference.name for reference in settings.references]
        fields = {"required": settings.required, "references": names, "exempt": settings.exempt}
        with store.transaction("recording the attestation settings") as db:
            append_event(db, now, "attestation_configured", {**fields, "settings_sha256": sha256})
