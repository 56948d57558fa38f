"""Running sites answer private queries on differently saved files as soon as these are registered."""

from __future__ import annotations

import json
import re
import time

import numpy as np
import pandas as pd
import pytest
from click.testing import CliRunner
from foedus.cli import root
from foedus.errors import FoedusError, RoundFailed, TooFewSites
from foedus.extensions.analytics.query import Query
from foedus.protos.v1 import operations_pb2
from foedus.server.api.operator import ask
from foedus.simulations.local import LocalFederation

pytestmark = pytest.mark.slow

WRITERS = {
    "a": lambda frame, path: frame.to_csv(path, sep=";", decimal=",", encoding="cp1252", na_rep="k.A."),
    "b": lambda frame, path: frame.rename(columns=str.upper).to_excel(path.with_suffix(".xlsx"), startrow=3),
    "c": lambda frame, path: frame.reset_index().to_parquet(path),
    "d": lambda frame, path: frame.to_csv(path, sep="\t", encoding="utf-16"),
}
QUESTIONS = [
    {"kind": "mean", "column": "age", "low": 0, "high": 100},
    {"kind": "top", "column": "ward", "categories": ["Süd", "Nord"]},
]


def run_site_command(federation, site, *words):
    arguments = ["site", *map(str, words), "--home", str(federation.folder / site), "--json"]
    return json.loads(CliRunner().invoke(root, arguments, catch_exceptions=False).stdout)["data"]


def wait_until(condition):
    while not condition():
        time.sleep(0.1)


@pytest.mark.parametrize("sites", ["abc", "abcd"])
def test_private_statistics_on_registered_files(tmp_path, sites):
    rng, frames = np.random.default_rng(0), []
    exact = Query.model_validate({"name": "q", "withhold_below": 0, "questions": QUESTIONS})
    query = Query.model_validate(exact.model_dump(exclude_unset=True) | {"noise": {"multiplier": 1.0}})
    with LocalFederation(tmp_path / "federation", policy={"approve_studies": False}) as federation:
        federation.start_server()
        for site in sites:
            federation.add_host(site)
        federation.sign_roster()
        for site in sites:
            federation.start_site(site)
        wait_until(lambda: sum(member.connected for member in federation.client.sites()) >= len(sites))
        for site in sites:
            columns = {"age": rng.uniform(20, 90, 500).round(1), "ward": rng.choice(["Süd", "Nord"], 500), "secret": 1}
            frames.append(pd.DataFrame(columns).rename_axis("id"))
            frames[-1].loc[::9, "age"] = np.nan
            (tmp_path / site).mkdir()
            WRITERS[site](frames[-1], tmp_path / site / "table")
            (file,) = (tmp_path / site).iterdir()
            run_site_command(federation, site, "data", "add", file, "--columns", "age,ward", "--person", "id")

        def count_hosts():
            members = ask(federation.operator, lambda stub: stub.ListSites(operations_pb2.ListSitesRequest()))
            return sum(one.role == "site" and (one.without_data or not one.connected) for one in members)

        wait_until(lambda: not count_hosts())  # the sites have told the server of their tables

        def ask_when_known(asked):
            while True:
                try:
                    return federation.ask(asked)
                except (
                    RoundFailed,
                    TooFewSites,
                ) as error:  # retry until the sites have told the server of their tables
                    if not re.search("can answer|the query asks", str(error)) or "refused" in str(error):
                        raise
                    time.sleep(0.5)

        mean, top = ask_when_known(query).answers
        pooled = pd.concat(frames)
        assert mean.estimates[0].value == pytest.approx(pooled.age.mean(), abs=0.5)
        counts = {one.label: one.value for one in top.estimates}
        assert counts == pytest.approx(pooled.ward.value_counts().to_dict(), abs=15)
        (table,) = run_site_command(federation, "a", "status")["tables"]
        assert 3 < table["epsilon"] < 8
        findings = run_site_command(federation, "a", "doctor")
        assert [finding["name"] for finding in findings if not finding["ok"]] == []
        assert "table table" in [finding["name"] for finding in findings]

        def list_refusals(refused):
            with pytest.raises(FoedusError):
                ask_when_known(refused)
            return str(federation.client.show_query(federation.client.queries()[-1]).to_json())

        assert "the query needs [noise]" in list_refusals(exact)
        secret = Query.model_validate(
            query.model_dump(exclude_unset=True) | {"questions": [{"kind": "count", "column": "secret"}]}
        )
        assert "does not allow the column 'secret'" in list_refusals(secret)

        (tmp_path / "a" / "table").write_text("id;age;ward\n1;50;Süd\n2;Mrs Miller;Süd\n")
        refusals = list_refusals(query)
        assert "has a value that is not a number" in refusals
        assert "Miller" not in refusals + federation.log("server") + federation.log("a")

        WRITERS["a"](frames[0], tmp_path / "a" / "table")
        federation.ask(query)
        run_site_command(federation, "a", "data", "remove", "table")
        options = "--columns", "age,ward", "--person", "none", "--name", "new"
        run_site_command(federation, "a", "data", "add", tmp_path / "a" / "table", *options)
        (table,) = run_site_command(federation, "a", "status")["tables"]
        assert 7 < table["epsilon"] < 8
        assert "the privacy budget of dataset site does not allow this" in list_refusals(query)
