"""Start the hospitals and their attacker as a local federation, and read the outcome of a run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ...client_sdk.storage.home import SiteHome
from ...models.modelfile import ModelFile, write_model
from ...plan import Plan
from ...privacy.guarantee import Guarantee
from ...server.api.results import Run
from ...simulations.local import LocalFederation
from .baseline import Quality, evaluate_model
from .budget import make_policy, read_epsilon, read_guarantee
from .data import FEATURES, HOSPITALS

ENTRY = "foedus.examples.heart.task:task_for"
RECORDS_ENTRY = "foedus.examples.heart.records:records_for"
ATTACKER_ENTRY = "foedus.examples.heart.attacker:task_for"
ATTACKER = "attacker"
NAMES = {
    "cleveland": "Cleveland",
    "hungary": "Hungary",
    "switzerland": "Switzerland",
    "va-long-beach": "VA Long Beach",
    ATTACKER: "the attacker",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """The result of a finished run.

    Attributes:
        run: The run, as ``foedus run show --json`` describes it.
        quality: The last model's test metrics, computed outside the federation and without noise.
        sha256: The last model's digest.
        accepted: Each site's number of accepted updates.
        excluded: The rounds in which a site's update was excluded.
        ledgers: Under DP-SGD, the guarantee that each hospital's ledger states.
        spent: Under DP-SGD, the largest ε of any of each hospital's patients.
    """

    run: Mapping[str, Any]
    quality: Quality
    sha256: str
    accepted: Mapping[str, int]
    excluded: Mapping[str, list[int]]
    ledgers: Mapping[str, Guarantee]
    spent: Mapping[str, float]


def start_sites(federation: LocalFederation, plan: Plan, attack: str | None, split: int) -> dict[str, str]:
    """Start the server and sites whose policies allow the plan, and return the sites' display names."""
    privacy = plan.example_privacy
    policy = make_policy(privacy) | ({"peers": {"*": "any"}} if plan.gossip else {})
    sites = {hospital: (ENTRY, {"hospital": hospital}) for hospital in HOSPITALS}
    if attack:
        sites[ATTACKER] = (ATTACKER_ENTRY, {"attack": attack})
    federation.start_server()
    for site, (entry, parameters) in sites.items():
        federation.add_site(site, entry, {**parameters, "split": split}, policy=policy)
        if site in HOSPITALS and not privacy:  # exact statistics would break the DP guarantee
            analytics = {"columns": FEATURES, "min_sites": len(HOSPITALS)}
            federation.open_records(site, RECORDS_ENTRY, {"hospital": site, "split": split}, policy=analytics)
        federation.start_site(site)
    federation.sign_roster()
    return {site: NAMES[site] for site in sites}


def read_outcome(federation: LocalFederation, plan: Plan, id: str, split: int) -> Outcome:
    """Save the last model of a finished run in the federation's folder, test it, and read the run's records."""
    path = federation.folder / "model.safetensors"
    if plan.gossip:
        sha256 = write_model(path, federation.own_model(HOSPITALS[0], id)).digest()
    else:
        sha256 = federation.fetch(id, "last", path)
    run = federation.show(id)
    accepted, excluded = _count_updates(run)
    homes = {hospital: SiteHome(federation.folder / hospital) for hospital in HOSPITALS} if plan.example_privacy else {}
    return Outcome(
        run=run.to_json(),
        quality=evaluate_model(ModelFile.open(path).read(), split),
        sha256=sha256,
        accepted=accepted,
        excluded=excluded,
        ledgers={hospital: read_guarantee(home) for hospital, home in homes.items()},
        spent={hospital: read_epsilon(home) for hospital, home in homes.items()},
    )


def _count_updates(run: Run) -> tuple[dict[str, int], dict[str, list[int]]]:
    """Return each site's number of accepted updates, and the rounds in which its update was excluded."""
    accepted: Counter[str] = Counter()
    excluded: dict[str, list[int]] = {}
    for round in run.rounds:
        for part in round.participations:
            if part.phase == "train" and part.verdict == "rejected":
                excluded.setdefault(part.site, []).append(round.number)
            accepted[part.site] += part.phase == "train" and part.verdict == "accepted"
    return dict(sorted(accepted.items())), excluded
