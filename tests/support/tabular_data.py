"""Synthetic hospital tables for tests of the tabular task."""

import numpy as np
import pandas as pd

FEATURES = ["year", "ph", "income", "dose", "ward", "smoker"]
WARDS = {"cardiology": 0.0, "Oncology": 1.5, "surgery": -1.0}


def make_patients(num_rows, seed=0):
    rng = np.random.default_rng(seed)
    frame = pd.DataFrame(
        {
            "year": rng.integers(2012, 2024, num_rows),
            "ph": rng.normal(7.4, 0.05, num_rows).round(3),
            "income": rng.lognormal(10.5, 0.6, num_rows).round(),
            "dose": rng.normal(-2e-4, 5e-4, num_rows).round(7),
            "ward": rng.choice(list(WARDS), num_rows),
            "smoker": rng.choice(["yes", "no"], num_rows),
        }
    )
    risk = frame[FEATURES[:4]] @ [0.2, -15, 2e-5, 1500] + frame.ward.map(WARDS) + (frame.smoker == "yes")
    risk += rng.normal(-293.7, 0.3, num_rows)
    return frame.assign(
        dose=frame.dose.mask(rng.random(num_rows) < 0.1),
        cost=(50_000 + 4000 * risk).round(2),
        readmitted=np.where(risk > 0, "yes", "no"),
        outcome=np.array(["home", "=ward", "intensive care"])[np.digitize(risk, [-0.7, 1.0])],
    )


def write_sites(folder, frame, shares=(0.05, 0.25, 0.7)):
    """Write CSV files of unequal size whose years differ."""
    ordered, ends = frame.sort_values("year", kind="stable"), (np.cumsum([0, *shares]) * len(frame)).round().astype(int)
    files = [folder / f"site-{index}.csv" for index in range(len(shares))]
    for file, start, stop in zip(files, ends, ends[1:], strict=False):
        ordered[start:stop].to_csv(file, index=False)
    return files


def make_plan(target="cost", model="linear", epsilon=None, tabular=None, **keys):
    """Return a plan with the mean, and without DP unless it gets an ``epsilon``."""
    plan = {"name": "test", "tabular": {"target": target, "features": FEATURES, "model": model, **(tabular or {})}}
    return plan | {"privacy": {"target_epsilon": epsilon} if epsilon else "none", "aggregator": "mean"} | keys
