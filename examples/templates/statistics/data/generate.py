"""Generate the synthetic patients in this folder. It needs foedus[tables] and openpyxl."""

from pathlib import Path

import numpy as np
import pandas as pd
import pyreadstat

HERE = Path(__file__).parent
KG_PER_LB = 0.45359237


def draw_patients(rng, size, mean_age, baseline_hazard):
    """Return one hospital's patients. The new treatment has an odds ratio of 0.6 and a hazard ratio of 0.7."""
    age = rng.normal(mean_age, 10, size).clip(25, 95).round()
    is_male, is_new, has_diabetes = (rng.random(size) < share for share in (0.55, 0.5, 0.3))
    weight = rng.normal(70 + 12 * is_male, 12).clip(42, 160).round(1)
    stage = rng.choice(3, size, p=[0.4, 0.35, 0.25])
    risk = 0.03 * (age - 65) + 0.2 * is_male + 0.45 * has_diabetes + 0.4 * stage
    log_odds = -1.3 + risk + 0.015 * (weight - 77) + np.log(0.6) * is_new
    death = rng.exponential(1 / (baseline_hazard * np.exp(risk + np.log(0.7) * is_new)))
    censoring = rng.uniform(0, 120, size).clip(max=60)
    return pd.DataFrame(
        {
            "age": age.astype(int),
            "sex": np.where(is_male, "male", "female"),
            "weight": np.where(rng.random(size) < 0.03, np.nan, weight),
            "diabetes": has_diabetes.astype(int),
            "stage": np.array(["I", "II", "III"])[stage],
            "treatment": np.where(is_new, "new", "standard"),
            "complication": (rng.random(size) < 1 / (1 + np.exp(-log_odds))).astype(int),
            "months": np.ceil(np.minimum(death, censoring)).astype(int),
            "died": (death <= censoring).astype(int),
        }
    )


def write_north(patients):
    """A German CSV file, with semicolons and decimal commas."""
    table = patients.replace({"sex": {"female": "w", "male": "m"}, "treatment": {"new": "neu"}})
    for column in ("diabetes", "complication", "died"):
        table[column] = table[column].map({0: "nein", 1: "ja"})
    table = table.rename(columns={"age": "Alter", "weight": "Gewicht"})
    table.to_csv(HERE / "north.csv", sep=";", decimal=",", na_rep="k.A.", index=False)


def write_east(patients):
    """A workbook with a title row, and weights in pounds."""
    table = patients.assign(weight=(patients.weight / KG_PER_LB).round(1), sex=patients.sex.str[0].str.upper())
    for column in ("diabetes", "complication", "died"):
        table[column] = table[column].map({0: "No", 1: "Yes"})
    table = table.rename(columns=str.capitalize).rename(columns={"Weight": "Weight (lb)"})
    with pd.ExcelWriter(HERE / "east.xlsx") as writer:
        table.to_excel(writer, sheet_name="Patients", startrow=2, index=False)
        writer.sheets["Patients"]["A1"] = "Synthetic patients"


def write_south(patients):
    """An SPSS file with numeric codes, in which 999 is a missing weight."""
    codes = {"sex": {"male": 1, "female": 2}, "stage": {"I": 1, "II": 2, "III": 3}}
    table = patients.assign(**{column: patients[column].map(code) for column, code in codes.items()})
    pyreadstat.write_sav(table.fillna({"weight": 999}), HERE / "south.sav", row_compress=True)


def write_west(patients):
    """A Parquet file with one row per visit. The outcomes are on later rows, and the weight changes."""
    patients = patients.assign(patient=[f"W{number:04}" for number in range(len(patients))])
    baseline = patients.assign(months=0, complication=0, died=0)
    early = patients[["patient", "complication"]].assign(months=1, died=0, weight=patients.weight - 2)
    last = patients[["patient", "months", "died"]]
    visits = pd.concat([baseline, early, last]).sort_values("patient", kind="stable")
    visits.to_parquet(HERE / "west.parquet", index=False)


def write_central(patients):
    """A registry's CSV file. It repeats each death in its final check at 60 months."""
    patients = patients.assign(patient=[f"C{number:03}" for number in range(len(patients))])
    baseline = patients.assign(months=0, complication=0, died=0)
    last = patients[["patient", "complication", "months", "died"]]
    final = last[(last.died == 1) & (last.months < 60)].assign(months=60)
    visits = pd.concat([baseline, last, final]).sort_values("patient", kind="stable")
    visits.to_csv(HERE / "central.csv", index=False, float_format="%g")


if __name__ == "__main__":
    rng = np.random.default_rng(0)
    north, east = draw_patients(rng, 820, 66, 0.008), draw_patients(rng, 540, 62, 0.010)
    south, west = draw_patients(rng, 190, 70, 0.012), draw_patients(rng, 350, 64, 0.007)
    central = draw_patients(rng, 70, 68, 0.011)
    east["weight"] = (east.weight / KG_PER_LB).round(1) * KG_PER_LB  # its scales show tenths of a pound
    write_north(north)
    write_east(east)
    write_south(south)
    write_west(west)
    write_central(central)
    pooled = pd.concat({"north": north, "east": east, "south": south, "west": west, "central": central}, names=["site"])
    pooled.reset_index("site").to_csv(HERE / "pooled.csv", index=False, float_format="%.12g")
