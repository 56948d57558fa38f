"""Storage of a run's sites, and of the rounds that each has missed."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass
from enum import StrEnum

from ...core.notice import Notice
from .database import Connection, Row, Store, Upsert, given
from .database.schema import NOTICES, RUN_SITES
from .runs import insert_notice


class SiteStatus(StrEnum):
    """A site's status in one run."""

    MEMBER = "member"  # it was there at the start, or has since contributed an update
    OPTIONAL = "optional"  # it joined later and has yet to contribute, or its policy refuses; rounds do not need it
    EXPECTED = "expected"  # it was offline at the start, or an operator added it, and it has not been available yet
    REMOVED = "removed"  # an operator removed it


@dataclass(frozen=True, slots=True)
class RunSite:
    """A site of a run.

    Attributes:
        first_round: The first round for which the site was available or expected.
        offline: Whether the latest round was opened without the site. The run then does not wait for it again.
        num_missed: Number of committed rounds that it missed. Not being sampled does not count.
        last_missed: The latest of those rounds, or 0.
        reason: Why it missed that round.
        warned: Whether the run has a warning about the missed rounds.
        num_failures: Number of consecutive failures as an optional site, after which it backs off.
        last_failed: The latest round that it has failed or held up, or 0.
        sites_needed: The size of a round that its latest refusal asked for, or 0.
    """

    site: str
    status: SiteStatus
    first_round: int
    offline: bool = False
    num_missed: int = 0
    last_missed: int = 0
    reason: str = ""
    warned: bool = False
    num_failures: int = 0
    last_failed: int = 0
    sites_needed: int = 0


@dataclass(frozen=True, slots=True)
class RunSiteRecords:
    """Database access for the sites of runs. A run records its sites when it opens its first round."""

    store: Store

    def all(self, run: str) -> Mapping[str, RunSite]:
        """Return a run's sites by name, in order, including the removed ones."""

        def load() -> dict[str, RunSite]:
            rows = self.store.select(RUN_SITES, run=run)
            return {row["site"]: _site_from(row) for row in rows}

        return self.store.cache.get("run_sites", run, load)

    def has_started(self, run: str) -> bool:
        """Return whether a run has recorded the sites that it starts with."""
        return any(record.status in (SiteStatus.MEMBER, SiteStatus.OPTIONAL) for record in self.all(run).values())

    def list_members(self, run: str) -> set[str]:
        """Return the sites that a run relies on, whether or not they are connected."""
        return {site for site, record in self.all(run).items() if record.status is SiteStatus.MEMBER}

    def list_removed(self, run: str) -> set[str]:
        """Return the sites that an operator has removed from a run."""
        return {site for site, record in self.all(run).items() if record.status is SiteStatus.REMOVED}

    def map_sizes(self, run: str) -> dict[str, int]:
        """Return the size of a round that each site has asked for."""
        return {site: record.sites_needed for site, record in self.all(run).items() if record.sites_needed}

    def forget_sizes(self, run: str) -> None:
        """Let the next attempt ask every site again, whatever size it has asked for."""
        if self.map_sizes(run):
            with self.store.transaction(f"forgetting the limits of the sites of run {run}") as db:
                db.update(RUN_SITES, {"run": run}, sites_needed=0)

    def save(self, run: str, records: Collection[RunSite], warning: Notice) -> None:
        """Store records, and replace the run's ``warning`` about them, or delete it if it has no text.

        A removed site stays removed.
        """
        with self.store.transaction(f"recording the sites of run {run}") as db:
            db.executemany(_upsert_site, [asdict(record) | {"run": run} for record in records])
            db.delete(NOTICES, run=run, code=warning.code)
            if warning.text:
                insert_notice(db, run, warning)


def add_site(db: Connection, run: str, site: str, round: int) -> None:
    """Expect a site from ``round`` on, also if it was removed. A member stays as it is."""
    db.execute(
        lambda: Upsert(
            RUN_SITES,
            {**given("run", "site", "first_round"), "status": "expected"},
            {"status": "expected", "offline": 0, "num_failures": 0, "last_failed": 0},
            RUN_SITES.c.status != "member",
        ),
        run=run,
        site=site,
        first_round=round,
    )


def remove_site(db: Connection, run: str, site: str) -> None:
    """Keep a site out of a run until it is added again."""
    db.execute(
        lambda: Upsert(
            RUN_SITES, {**given("run", "site"), "status": "removed", "first_round": 0}, {"status": "removed"}
        ),
        run=run,
        site=site,
    )


def _site_from(row: Row) -> RunSite:
    return RunSite(
        site=row["site"],
        status=SiteStatus(row["status"]),
        first_round=row["first_round"],
        offline=bool(row["offline"]),
        num_missed=row["num_missed"],
        last_missed=row["last_missed"],
        reason=row["reason"],
        warned=bool(row["warned"]),
        num_failures=row["num_failures"],
        last_failed=row["last_failed"],
        sites_needed=row["sites_needed"],
    )


def _upsert_site() -> Upsert:
    changes = given(*(column.name for column in RUN_SITES.c if not column.primary_key))
    return Upsert(RUN_SITES, given("run", "site") | changes, changes, RUN_SITES.c.status != "removed")
