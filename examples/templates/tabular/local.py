"""Run plan.toml in a local federation, with one site per table."""

import tomllib
from pathlib import Path

import foedus

HERE = Path(__file__).parent
PLAN = HERE / "plan.toml"
FILES = ["cleveland.xlsx", "budapest.txt", "zurich.csv", "long-beach.parquet"]

if __name__ == "__main__":
    settings = tomllib.loads(PLAN.read_text())["tabular"]
    tables = {Path(file).stem: HERE / "data" / file for file in FILES}
    columns = [settings["target"], *settings["features"]]
    with foedus.local_federation(tables=tables, columns=columns, person="patient") as federation:
        client = federation.client
        run = client.submit(PLAN, note=print)
        print(f"run {run.id} uses secure aggregation mode {run.plan['protection']!r}", flush=True)
        run = client.wait(run, trackers=[foedus.CsvTracker(HERE / "metrics.csv")])
        print(run.frame().tail(1).to_string(index=False))
        print("privacy:", run.privacy)
        path = HERE / "model.safetensors"
        if path.exists():  # keep the model of an earlier run
            path = HERE / f"model-{run.id}.safetensors"
        print("saved", client.fetch(run, path=path).path)
