"""The comparison of the sites' columns before a simulation. One user holds all records, so it is exact.

Shape suffixes: F columns, H bins, S the buffers of all ``Standardize`` layers.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import numpy as np

from ..algorithms.interface import Vector
from ..algorithms.scaling.comparison import compare_columns, warn_of_mismatch
from ..algorithms.scaling.histograms import Floats
from ..algorithms.scaling.measuring_round import choose_scale
from ..client_sdk.task import Task
from ..client_sdk.tasks.column_check import list_column_names, sample_histograms
from ..core.notice import Notice
from ..errors import ConfigError
from ..models.modelfile import Model


def compare_sites(tasks: Mapping[str, Task], initial: Model, *, accept: bool) -> list[Notice]:
    """Compare each site with the model's scale, or else with the one that the median of the sites gives.

    Raises:
        ConfigError: Two sites name a column differently, or a site's values differ grossly without ``accept``.
    """
    if not initial.layout.num_columns:
        return []
    _require_same_names(tasks)
    histograms: dict[str, Floats | Vector] = {}
    for site, task in tasks.items():
        with suppress(Exception):  # the site's first job reports the error
            if (counts_FH := sample_histograms(task, initial)) is not None:
                histograms[site] = counts_FH
    if not histograms:
        return []
    scale_S, _ = choose_scale(initial.scale, np.median([*histograms.values()], axis=0).astype(np.float32))
    notices = []
    for site, counts_FH in histograms.items():
        if mismatches := compare_columns(counts_FH, scale_S):
            names = list_column_names(tasks[site], only_declared=False)
            details = " ".join(one.describe(names) for one in mismatches)
            notice = warn_of_mismatch(site, [names[one.column] for one in mismatches], details, is_accepted=accept)
            if not accept:
                hint = "correct the data, or pass accept_columns=True if the values of all sites are right"
                raise ConfigError(notice.text.removesuffix("."), hint=hint)
            notices.append(notice)
    return notices


def _require_same_names(tasks: Mapping[str, Task]) -> None:
    named: dict[int, tuple[str, str]] = {}
    for site, task in tasks.items():
        for index, name in enumerate(list_column_names(task)):
            first_site, first = named.setdefault(index, (site, name))
            if name.casefold() != first.casefold():
                raise ConfigError(
                    f"column {index} of Standardize is {first!r} at {first_site}, but {name!r} at {site}",
                    hint="give all sites the same columns, with the same names and in the same order",
                )
