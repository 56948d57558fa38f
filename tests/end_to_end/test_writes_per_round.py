"""The transactions and syncs of a plain round. Each costs at least a page, which adds up when updates are small."""

from __future__ import annotations

import os
from collections import Counter
from pathlib import Path

from foedus.client_sdk.storage import outbox
from foedus.server.storage.database import Store
from loopback import loopback, plan
from real_sites import enrolled, serving

NUM_ROUNDS = 20  # more than the additional transactions and syncs at the start and end of a run
# Per round with one site and evaluation. Five of the server's transactions normally change nothing.
LIMITS = {"outbox transactions": 5, "site syncs": 8, "server transactions": 12, "server syncs": 3}


async def test_transactions_and_syncs_per_round(tmp_path, monkeypatch):
    counts, fsync, site_transaction, server_transaction = Counter(), os.fsync, outbox.transaction, Store.transaction

    def count_sync(descriptor):  # of files and folders; SQLite syncs by itself
        at_site = Path(f"/proc/self/fd/{descriptor}").resolve().is_relative_to(home.path.resolve())
        counts["site syncs" if at_site else "server syncs"] += 1
        fsync(descriptor)

    def count_site(db):
        counts["outbox transactions"] += 1
        return site_transaction(db)

    def count_server(store, name):
        counts["server transactions"] += "timelines" not in name  # those are written on a timer
        return server_transaction(store, name)

    async with loopback(tmp_path) as local:
        home = await enrolled(local, "a")
        async with serving(local, home):
            monkeypatch.setattr(os, "fsync", count_sync)
            monkeypatch.setattr(outbox, "transaction", count_site)
            monkeypatch.setattr(Store, "transaction", count_server)
            run = await local.submit(plan(rounds=NUM_ROUNDS, cohort={"count": 1}, evaluation={"every": 1}))
            assert (await local.ended(run)).state == "finished"
    for name, limit in LIMITS.items():
        assert 1 <= counts[name] // NUM_ROUNDS <= limit, counts
