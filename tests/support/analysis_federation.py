"""Sites with registered tables of unequal size, for analyses through a real server."""

from __future__ import annotations

from contextlib import asynccontextmanager

import numpy as np
import pandas as pd
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from foedus.extensions.analytics.query import Query
from loopback import loopback
from query_federation import QueryTrial
from real_sites import enrolled, make_adder, sign_roster

SIZES = (400, 90, 1200, 250, 150)
DICTIONARY = {
    "age": {"type": "number", "range": [0, 120]},
    "sex": {"type": "category", "categories": ["female", "male"]},
    "stroke": {"type": "boolean"},
}
LOGISTIC = {"method": "logistic", "outcome": "stroke", "predictors": ["age", "sex"]}
LINEAR = {"method": "linear", "outcome": "pressure", "predictors": ["age", "sex"]}
EXACT = '[analytics]\nexact_methods = ["linear", "logistic", "boosted-trees"]\n'
TABLE = '[data.tables.t]\npath = "{path}"\ncolumns = ["age", "sex", "pressure", "stroke"]\n'


def draw_table(place):
    rng, size = np.random.default_rng(place), SIZES[place]
    age, is_male = rng.normal(60 + place, 12, size).round(1), rng.random(size) < 0.5
    risk = 1 / (1 + np.exp(4 - 0.04 * age - 0.5 * is_male))
    pressure = (100 + 0.5 * age + 4 * is_male + rng.normal(0, 15, size)).round()
    sex, stroke = np.where(is_male, "male", "female"), (rng.random(size) < risk).astype(int)
    return pd.DataFrame({"age": age, "sex": sex, "pressure": pressure, "stroke": stroke})


def add_table(home, place, policy=EXACT):
    draw_table(place).to_csv(home.path / "t.csv", index=False)
    with home.policy.open("a") as file:
        file.write(f"\n{policy}\n{TABLE.format(path=home.path / 't.csv')}")


def make_query(*analyses, **keys):
    return Query.model_validate({"name": "stroke", "analyses": analyses, "dictionary": DICTIONARY} | keys)


def assert_pooled(result, places):
    """Check a result of ``LOGISTIC`` or ``LINEAR`` against statsmodels on the pooled tables of these sites."""
    from statsmodels.discrete.discrete_model import Logit
    from statsmodels.regression.linear_model import OLS

    pooled = pd.concat(map(draw_table, places))
    design = np.column_stack([np.ones(len(pooled)), pooled.age, pooled.sex == "male"])
    if result.method == "linear":
        expected = OLS(pooled.pressure.to_numpy(), design).fit()
    else:
        expected = Logit(pooled.stroke.to_numpy(), design).fit(disp=False)
    table = result.table("coefficients")
    assert result.num_records == len(pooled)
    np.testing.assert_allclose(table.column("coefficient"), expected.params, rtol=1e-6)
    np.testing.assert_allclose(table.column("standard_error"), expected.bse, rtol=1e-6)


@asynccontextmanager
async def analysis_trial(folder, num_sites=3, *, policies=None, **settings):
    """A server and the homes of its sites. ``policies`` replaces ``EXACT`` for some of them, by number."""
    async with loopback(folder, **settings) as local:
        operator, homes = Ed25519PrivateKey.generate(), []
        for place in range(num_sites):
            homes.append(await enrolled(local, f"site-{place}", operator, source=make_adder(0.0)))
            add_table(homes[-1], place, (policies or {}).get(place, EXACT))
        sign_roster(local, operator)
        yield QueryTrial(local, operator, homes)
