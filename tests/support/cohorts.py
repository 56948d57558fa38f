"""A synthetic study for the descriptive methods, with categories as indices."""

import numpy as np
from foedus.extensions.analytics.analyses.methods.crosstab import Crosstab
from foedus.extensions.analytics.analyses.methods.kaplan_meier import KaplanMeier
from foedus.extensions.analytics.analyses.methods.summary import Summary

ARMS = ["placebo", "low", "high"]
STAGES = ["I", "II", "III", "IV"]
DICTIONARY = {
    "arm": {"type": "category", "categories": ARMS},
    "stage": {"type": "category", "categories": STAGES},
    "smoker": {"type": "boolean"},
    "died": {"type": "boolean"},
    "age": {"type": "number", "unit": "year", "range": (18, 100)},
    "crp": {"type": "number", "range": (0, 100)},
}
HAZARD = 1 / 60


def summary(*columns, **settings):
    return Summary(method="summary", columns=columns, **settings)


def crosstab(row="stage", column="arm"):
    return Crosstab(method="crosstab", row=row, column=column)


def kaplan_meier(**settings):
    return KaplanMeier(method="kaplan-meier", time="months", event="died", **settings)


def draw_cohort(rng, size, *, missing=0.03, hazard_ratio=1.0, step=None):
    """Return independent columns, except that smokers have ``hazard_ratio``. Times are rounded up to ``step``."""
    smoker = rng.random(size) < 0.4
    death, censoring = rng.exponential(1 / HAZARD / hazard_ratio**smoker), rng.uniform(0, 120, size)
    months = np.minimum(death, censoring)
    columns = {
        "arm": rng.choice(3, size, p=[0.5, 0.3, 0.2]),
        "stage": rng.choice(4, size, p=[0.4, 0.3, 0.2, 0.1]),
        "smoker": smoker,
        "age": rng.normal(63, 11, size).round().clip(18, 100),
        "crp": rng.lognormal(1.5, 1, size).clip(0, 100),
        "months": np.ceil(months / step) * step if step else months,
        "died": death <= censoring,
    }
    return {name: np.where(rng.random(size) < missing, np.nan, values) for name, values in columns.items()}


def split(columns):
    """Divide the records among three unequal sites and an empty one."""
    size = len(next(iter(columns.values())))
    cuts = [0, size // 20, size // 3, size, size]
    return [{name: values[cuts[site] : cuts[site + 1]] for name, values in columns.items()} for site in range(4)]


def read_rows(table):
    return [dict(zip([heading.key for heading in table.headings], row, strict=True)) for row in table.rows]


def read_statistics(result):
    """Return a summary's values by column, category, group and statistic."""
    return {row[:4]: row[4] for row in result.table("statistics").rows}
