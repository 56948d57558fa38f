"""Print the balance of each ledger below the current folder, as JSON."""

import json
from pathlib import Path

from click.testing import CliRunner
from foedus.cli import root

EPSILONS = ("training_epsilon", "held_out_epsilon", "unmasked_epsilon")


def read_epsilons(row):
    guarantee = row["guarantee"] if isinstance(row.get("guarantee"), dict) else {}  # 0.1.0 states none
    return {key: guarantee[key] for key in EPSILONS if key in guarantee}


def read_balance(home):
    """Return the figures of 'ledger show' by dataset. An ε of None is unbounded, or covers no release."""
    result = CliRunner().invoke(root, ["ledger", "show", "--json", "--home", str(home)], catch_exceptions=False)
    return {
        row["dataset"]: {
            "epsilon": row["price"]["epsilon"],
            "rounds_left": row["rounds_left"],
            "num_charges": row["num_charges"],
            **read_epsilons(row),
            "runs": {run["run"]: read_epsilons(run) for run in row.get("runs", ())},
        }
        for row in json.loads(result.stdout)["data"]
    }


if __name__ == "__main__":
    homes = [path.parents[1] for path in Path().rglob("ledger/ledger")]
    print(json.dumps({str(home): json.dumps(read_balance(home), separators=(",", ":")) for home in homes}))
