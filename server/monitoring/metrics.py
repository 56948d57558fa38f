"""Prometheus metrics of the server.

Label cardinality is bounded: ``site`` takes the names of enrolled sites, and other labels take fixed values. A test
keeps ``docs/reference/metrics.md`` in sync with this module.
"""

from __future__ import annotations

import platform
from collections import Counter as Tally
from collections.abc import Iterable
from dataclasses import dataclass

from ...core.extras import explain_imports

with explain_imports():
    from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, ProcessCollector, generate_latest

from ...errors import error_classes
from ...protos.v1 import committee_pb2, enrolment_pb2, operations_pb2, session_pb2, transfer_pb2

OTHER = "other"
OUTCOMES = ("committed", "failed")
SITE_STATES = ("invited", "pending", "active", "suspended", "revoked", "connected")
DIRECTIONS = ("down", "up")
METHODS = frozenset(
    f"/{service.full_name}/{method.name}"
    for schema in (committee_pb2, enrolment_pb2, operations_pb2, session_pb2, transfer_pb2)
    for service in schema.DESCRIPTOR.services_by_name.values()
    for method in service.methods
)

_ROUND_BUCKETS = (1, 2, 5, 10, 30, 60, 120, 300, 600, 1_800, 3_600, 7_200, 21_600, 86_400)
_RPC_BUCKETS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 60, 600)


@dataclass(frozen=True, slots=True)
class Metrics:
    """Metrics of one server. The help texts in ``new_metrics`` describe them."""

    registry: CollectorRegistry
    rounds: Counter
    round_duration: Histogram
    round_phase_duration: Histogram
    updates: Counter
    updates_left_out: Counter
    update_bytes: Counter
    committee_bytes: Counter
    sites: Gauge
    site_rejection_rate: Gauge
    site_last_seen: Gauge
    site_straggler_seconds: Counter
    site_missed_updates: Counter
    site_link: Gauge
    certificate_expiry: Gauge
    rpc_duration: Histogram
    build_info: Gauge
    active: Gauge
    storage_unavailable: Gauge

    def record_round(self, outcome: str, seconds: float) -> None:
        """Count and time a round whose outcome is "committed" or "failed"."""
        self.rounds.labels(outcome if outcome in OUTCOMES else OTHER).inc()
        self.round_duration.observe(seconds)

    def record_phase(self, phase: str, seconds: float) -> None:
        """Record the duration of a round's "collect", "aggregate" or "evaluate" phase."""
        self.round_phase_duration.labels(phase).observe(seconds)

    def count_update(self, verdict: str, code: str = "") -> None:
        """Count an update by participation status. ``code`` is the name of an error class, or empty."""
        self.updates.labels(verdict, code if not code or code in error_classes() else OTHER).inc()

    def count_absent(self, site: str, code: str = "") -> None:
        """Count an update that the run went on without."""
        self.count_update("absent", code)
        self.site_missed_updates.labels(site).inc()

    def count_straggling(self, site: str, seconds: float) -> None:
        """Add time for which a round waited for a site after half of the sites had responded."""
        self.site_straggler_seconds.labels(site).inc(seconds)

    def count_excluded(self, aggregator: str, number: int) -> None:
        """Count the updates that an aggregation rule excluded. The label is bounded by the installed rules."""
        self.updates_left_out.labels(aggregator).inc(number)

    def count_bytes(self, direction: str, num_bytes: int) -> None:
        """Count bytes sent "down" to a site or received "up" from it."""
        self.update_bytes.labels(direction).inc(num_bytes)

    def count_committee_bytes(self, direction: str, num_bytes: int) -> None:
        """Count bytes of committee frames sent "down" to a member or received "up" from it."""
        self.committee_bytes.labels(direction).inc(num_bytes)

    def set_site_states(self, states: Iterable[str], num_connected: int) -> None:
        """Set the number of sites per state, given the state of each site."""
        tally = Tally(states)
        tally["connected"] = num_connected
        for state in SITE_STATES:
            self.sites.labels(state).set(tally[state])

    def set_rejection_rate(self, site: str, rejection_rate: float) -> None:
        self.site_rejection_rate.labels(site).set(rejection_rate)

    def set_last_seen(self, site: str, now: float) -> None:
        self.site_last_seen.labels(site).set(now)

    def set_throughput(self, site: str, direction: str, bytes_per_second: float) -> None:
        self.site_link.labels(site, direction).set(bytes_per_second)

    def set_certificate_expiry(self, site: str, expires: float) -> None:
        self.certificate_expiry.labels(site).set(expires)

    def add_site(self, site: str) -> None:
        """Create a site's counters at zero, so that rate() sees their first increment."""
        self.site_straggler_seconds.labels(site)
        self.site_missed_updates.labels(site)

    def remove_site(self, site: str) -> None:
        """Remove the series of a revoked site, so that its alerts stop firing."""
        gauges = (self.site_rejection_rate, self.site_last_seen, self.certificate_expiry)
        for metric in (*gauges, self.site_straggler_seconds, self.site_missed_updates):
            metric.remove(site)
        for direction in DIRECTIONS:
            self.site_link.remove(site, direction)

    def record_rpc(self, method: str, seconds: float) -> None:
        """Record the duration of a call. Callers can send any method name, so unknown ones count as "other"."""
        self.rpc_duration.labels(method if method in METHODS else OTHER).observe(seconds)

    def page(self) -> bytes:
        """Render all metrics in the Prometheus text format."""
        return generate_latest(self.registry)

    def standby_page(self) -> bytes:
        """Render only the metrics of the process, since a standby's counts of zero would trigger alerts."""
        names = [sample.name for family in self.registry.collect() for sample in family.samples]
        own = ("process_", "foedus_build_info", "foedus_server_active")
        return generate_latest(self.registry.restricted_registry([name for name in names if name.startswith(own)]))


def new_metrics(version: str) -> Metrics:
    """Create a server's metrics in a private registry."""
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    metrics = Metrics(
        registry=registry,
        rounds=Counter("foedus_rounds_total", "Completed rounds, by outcome.", ["outcome"], registry=registry),
        round_duration=Histogram(
            "foedus_round_duration_seconds",
            "Time from when a round was due until it was evaluated or failed, including waiting for sites.",
            buckets=_ROUND_BUCKETS,
            registry=registry,
        ),
        round_phase_duration=Histogram(
            "foedus_round_phase_duration_seconds",
            "Duration of each phase of a round.",
            ["phase"],
            buckets=_ROUND_BUCKETS,
            registry=registry,
        ),
        updates=Counter(
            "foedus_updates_total",
            "Requested updates, by participation status and error code.",
            ["verdict", "reason"],
            registry=registry,
        ),
        updates_left_out=Counter(
            "foedus_updates_left_out_total",
            "Accepted updates that the rule excluded.",
            ["aggregator"],
            registry=registry,
        ),
        update_bytes=Counter(
            "foedus_update_bytes_total", "Bytes downloaded and uploaded by sites.", ["direction"], registry=registry
        ),
        committee_bytes=Counter(
            "foedus_committee_bytes_total",
            "Bytes that committee members exchanged through the server.",
            ["direction"],
            registry=registry,
        ),
        sites=Gauge("foedus_sites", "Sites by state; 'connected' overlaps the others.", ["state"], registry=registry),
        site_rejection_rate=Gauge(
            "foedus_site_rejection_rate",
            "Exponentially weighted fraction of rounds in which a site's update was rejected.",
            ["site"],
            registry=registry,
        ),
        site_last_seen=Gauge(
            "foedus_site_last_seen_timestamp_seconds", "Time a site was last seen.", ["site"], registry=registry
        ),
        site_straggler_seconds=Counter(
            "foedus_site_straggler_seconds_total",
            "Time for which rounds waited for a site after half of the sites had responded.",
            ["site"],
            registry=registry,
        ),
        site_missed_updates=Counter(
            "foedus_site_missed_updates_total",
            "Updates of a site that had not arrived when the run went on.",
            ["site"],
            registry=registry,
        ),
        site_link=Gauge(
            "foedus_site_link_bytes_per_second",
            "Throughput of the latest measured transfer down to or up from a site.",
            ["site", "direction"],
            registry=registry,
        ),
        certificate_expiry=Gauge(
            "foedus_certificate_expiry_timestamp_seconds", "Site certificate expiry time.", ["site"], registry=registry
        ),
        rpc_duration=Histogram(
            "foedus_rpc_duration_seconds",
            "gRPC call duration. Session/Open lasts as long as a site is connected.",
            ["method"],
            buckets=_RPC_BUCKETS,
            registry=registry,
        ),
        build_info=Gauge(
            "foedus_build_info", "The running version; always 1.", ["version", "python"], registry=registry
        ),
        active=Gauge("foedus_server_active", "1 for the active server, 0 for a standby.", registry=registry),
        storage_unavailable=Gauge(
            "foedus_storage_unavailable", "1 while requests to the object store fail, otherwise 0.", registry=registry
        ),
    )
    metrics.build_info.labels(version, platform.python_version()).set(1)
    # Create these series at zero, so that rate() sees their first increment.
    for outcome in OUTCOMES:
        metrics.rounds.labels(outcome)
    for direction in DIRECTIONS:
        metrics.update_bytes.labels(direction)
        metrics.committee_bytes.labels(direction)
    metrics.set_site_states((), 0)
    return metrics
