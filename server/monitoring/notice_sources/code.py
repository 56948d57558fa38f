"""Notices about sites whose code or libraries differ from the others', or change during a run."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import pairwise

from ....core.notice import Notice
from ....core.site_names import format_sites
from ....protos.code import LIBRARIES
from ...storage.site_code import CodePeriod

MAX_SHOWN = 4  # values or changes per sentence

Series = Mapping[str, Sequence[tuple[int, str]]]  # by site, the rounds from which it has each value


def check_code(periods: Mapping[str, Sequence[CodePeriod]], signed: Collection[str] = ()) -> Iterator[Notice]:
    """Report the differences between the sites' latest periods, and each site's changes to code not ``signed``."""
    digests = {site: [(one.first_round, one.code.sha256) for one in own] for site, own in periods.items()}
    if signed and (own := [site for site, values in digests.items() if values[-1][1] not in signed]):
        text = f"The code that the study brings is not used at {format_sites(own)}, where other code is installed."
        yield Notice("code_differs", text)
    elif text := _compare(digests):
        advice = "Sites may rightly differ in how they load their data. Set cohort.same_code if they must not."
        yield Notice("code_differs", f"The task's code differs between sites: {text}. {advice}", "info")
    if text := _list_changes(digests, signed):
        yield Notice(
            "code_changed", f"The task's code changed during the run: {text}. Ask these sites what they changed."
        )
    versions = {name: _collect_versions(periods, name) for name in LIBRARIES}
    if texts := [f"{name} {text}" for name in LIBRARIES if (text := _compare(versions[name]))]:
        yield Notice("libraries_differ", f"Library versions differ between sites: {'; '.join(texts)}.", "info")
    if texts := [f"{name} {text}" for name in LIBRARIES if (text := _list_changes(versions[name]))]:
        yield Notice("libraries_changed", f"Library versions changed during the run: {'; '.join(texts)}.", "info")


def describe_differences(values: Mapping[str, str]) -> str:
    """Return which sites have which digest or version, the rarest first, or "" if all have the same."""
    groups = _group(values.items())
    if len(groups) < 2:
        return ""
    rarest = sorted(groups.items(), key=lambda group: len(group[1]))
    return _join([f"{_shorten(value)} at {format_sites(sites)}" for value, sites in rarest])


def _collect_versions(periods: Mapping[str, Sequence[CodePeriod]], name: str) -> Series:
    """Return a library's versions without local labels such as "+cpu". A site that lacks it does not differ."""
    series: dict[str, list[tuple[int, str]]] = {}
    for site, own in periods.items():
        for period in own:
            if version := dict(period.code.libraries).get(name):
                series.setdefault(site, []).append((period.first_round, version.partition("+")[0]))
    return series


def _compare(series: Series) -> str:
    return describe_differences({site: values[-1][1] for site, values in series.items()})


def _list_changes(series: Series, expected: Collection[str] = ()) -> str:
    changes = []
    for site, values in series.items():
        for (_, old), (round, new) in pairwise(values):
            if old != new and new not in expected:
                changes.append((site, f"from {_shorten(old)} to {_shorten(new)} in round {round}"))
    return _join([f"{change} at {format_sites(sites)}" for change, sites in _group(changes).items()])


def _group(pairs: Iterable[tuple[str, str]]) -> dict[str, list[str]]:
    groups: dict[str, list[str]] = {}
    for site, value in sorted(pairs, key=lambda pair: pair[0]):
        groups.setdefault(value, []).append(site)
    return groups


def _join(parts: Sequence[str]) -> str:
    if len(parts) > MAX_SHOWN:
        return f"{', '.join(parts[:MAX_SHOWN])} and {len(parts) - MAX_SHOWN} more"
    return ", ".join(parts)


def _shorten(value: str) -> str:
    return value[:12] if len(value) == 64 else value  # a digest; versions are shorter
