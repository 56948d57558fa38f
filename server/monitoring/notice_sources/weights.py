"""The sites' weights under the rule "agreement", and the warning about sites that keep losing theirs."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from ....core.notice import Notice
from ....core.site_names import format_sites
from ....plan import AggregatorPlan

RECENT_ROUNDS, MIN_LOW_ROUNDS = 5, 3
MAX_RECENT_ROUNDS = 15
LOW_WEIGHT = 0.5

EXPLANATION = (
    "A site loses weight while its updates oppose those of the others. Unusual data can look the same as an attack. "
    "The weights show whose data differs most, and are covered by a site's ε if it trains with DP-SGD."
)

Weights = Mapping[str, Mapping[int, float]]  # by site and round, as a fraction of the full weight


def relate_weights(entries: Iterable[tuple[int, str, float | None]]) -> Weights:
    """Divide each (round, site, weight) by the round's largest weight, which is a full one. Sites are sorted."""
    known = sorted((site, number, weight) for number, site, weight in entries if weight)
    largest: dict[int, float] = {}
    for _, number, weight in known:
        largest[number] = max(weight, largest.get(number, 0.0))
    weights: dict[str, dict[int, float]] = {}
    for site, number, weight in known:
        weights.setdefault(site, {})[number] = weight / largest[number]
    return weights


def count_recent_rounds(rule: AggregatorPlan) -> int:
    """Return the warning's window. In a long run, honest sites often lose weight for a few rounds."""
    rounds = int(rule.parameters.get("rounds", 0))
    return min(max(rounds // 2, RECENT_ROUNDS), MAX_RECENT_ROUNDS)


def check_weights(weights: Weights, last: int, run: str = "", window: int = RECENT_ROUNDS) -> Iterator[Notice]:
    """Name the sites with low weights in the rounds up to ``last``. ``run`` is the id of a run that can be amended."""
    recent = range(last - window + 1, last + 1)
    counts = {site: sum(own.get(number, 1) < LOW_WEIGHT for number in recent) for site, own in weights.items()}
    num_spared = RECENT_ROUNDS - MIN_LOW_ROUNDS
    sites = [site for site, count in counts.items() if count >= window - num_spared]
    if not sites:
        return
    remedy = "If you find an attack, add the site to cohort.exclude in the next run."
    if run:
        options = " ".join(f"--remove-site {site}" for site in sites)
        remedy = f"If you find an attack, run 'foedus run amend {run} {options}'."
    yield Notice(
        "sites_losing_weight",
        f"{format_sites(sites)} kept opposing the other sites, and had less than half the full weight in most recent "
        "rounds. Such a site may simply have other patients, whom the model then serves less well. An attacker, or a "
        "site that an attacker frames, looks the same. Ask the site, and check the model on its records. If you trust "
        f'all sites, use aggregator.name = "mean". {remedy}',
    )
