"""Run analysis.toml in a local federation, with one site per table."""

import tomllib
from pathlib import Path

import foedus

HERE = Path(__file__).parent
QUERY = HERE / "analysis.toml"

if __name__ == "__main__":
    columns = list(tomllib.loads(QUERY.read_text())["dictionary"])
    with foedus.local_federation(tables=HERE / "tables.toml", columns=columns, allow_exact=True) as federation:
        results = federation.client.analyse(QUERY)
    print(foedus.format_results(results))
    print("wrote", foedus.write_report(results, HERE / "report"))
