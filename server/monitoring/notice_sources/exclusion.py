"""The warning about sites whose updates the aggregation rule keeps excluding."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from ....core.notice import Notice
from ....core.site_names import format_sites

MIN_EXCLUSIONS = 3
MIN_SHARE = 0.75


def check_exclusions(num_sent: Mapping[str, int], num_excluded: Mapping[str, int]) -> Iterator[Notice]:
    """Name the sites that added little to a finished run, from each site's numbers of valid and excluded updates."""
    sites = sorted(
        site for site, count in num_excluded.items() if count >= max(MIN_EXCLUSIONS, MIN_SHARE * num_sent[site])
    )
    if not sites:
        return
    named = format_sites([f"{site} ({num_excluded[site]} of {num_sent[site]})" for site in sites])
    yield Notice(
        "sites_excluded",
        f"The rule excluded most updates of {named}, so the model has learnt little from their data. This also happens "
        "to honest sites with unusual data, or with more data under training.epochs. "
        "Check the model's metrics at these sites.",
    )
