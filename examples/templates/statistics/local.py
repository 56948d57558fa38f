"""Run analysis.toml in a local federation, with one site per table."""

import tomllib
from pathlib import Path

import foedus

HERE = Path(__file__).parent
QUERY = HERE / "analysis.toml"
POLICY = {"secure": {"min_sites": 4, "min_survivors": 4}}  # by default, a sum without noise needs five sites

if __name__ == "__main__":
    columns = list(tomllib.loads(QUERY.read_text())["dictionary"])
    tables = HERE / "tables.toml"
    with foedus.local_federation(tables=tables, columns=columns, allow_exact=True, policy=POLICY) as federation:
        results = federation.client.analyse(QUERY)
    print(foedus.format_results(results))
    print("wrote", foedus.write_report(results, HERE / "report"))
