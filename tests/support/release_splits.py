"""Observe which rows and how many privacy units the sites use. This module is also imported under the releases."""

from itertools import chain
from pathlib import Path

from foedus.modelfile import ModelFile
from release_federation import MASKS

SPLIT_TASK = Path(__file__).with_name("release_split_task.py")
BATCH_SIZE = 50
SAMPLED = f"""
rounds = 1
{MASKS}
training = {{ steps = 2, batch_size = {BATCH_SIZE} }}
privacy = {{ unit = "example", noise_multiplier = 2.0 }}
"""
# Every step samples all units, so one round shows a site's whole training set.
AGREEMENT = """
rounds = 4
protection = "committee"
aggregator = { name = "agreement", f = 1 }
training = { steps = 2, batch_size = 2000 }
privacy = { tune = "auto", target_epsilon = 6.0 }
evaluation.every = 2
"""


def take_log(federation, index, use):
    log = federation.home(index) / f"{use}-rows"
    rows = sorted(set(map(int, log.read_text().split())))
    log.unlink()
    return rows


def take_rows(federation, index):
    """Return the rows that a site has trained and evaluated on since the last call."""
    return {use: take_log(federation, index, use) for use in ("trained", "evaluated")}


def run_sampled_study(federation, seed):
    run = federation.submit_study(SAMPLED, SPLIT_TASK, seed=seed)
    federation.approve_everywhere()
    return federation.finish(run).id


def count_units(federation, index, run):
    """Return a site's number of privacy units, from the sampling rate that it charged for a ``SAMPLED`` run."""
    entries = federation.json("ledger", "export", "--home", federation.home(index))
    uses = [entry["use"] for entry in entries if entry["entry"] == "Charge"]
    (use,) = (use for use in uses if (use["run"], use["purpose"]) == (run, "training"))
    return round(BATCH_SIZE / use["events"][0]["sampling_probability"])


def describe_agreement_run(federation, shown):
    """Return the model of round 3, which the stored updates determine, and each site's final ε."""
    model = ModelFile.open(federation.home(0) / "models" / shown.rounds[2].model_sha256).read()
    ledgers = [federation.json("ledger", "show", "--home", federation.home(index)) for index in federation.sites]
    return {
        "model": model.trainable_D.tolist(),
        "epsilons": [row["guarantee"]["training_epsilon"] for row in chain(*ledgers) if row["dataset"] == "toy"],
    }
