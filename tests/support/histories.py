"""Run histories that are written straight into a server's tables."""

from __future__ import annotations

import json

from foedus.models.modelfile import ModelFile, write_model
from foedus.server.storage.records import RunState
from loopback import plan, toy_model

START = 1_800_000_000.0


def store_run(local, rounds, sites, *, wanted=None, metric="auc", text="", timed=True, submitter=""):
    """Store a finished run with rounds of 10 s, and return its id.

    Site k scores k + 1 and evaluates to (round + k) / 100. The last site is excluded with 1,000 times that score, and
    the first refuses round 2. ``text`` is every free text. The second site reports no activities.
    """
    fed, path = local.fed, local.folder / "stored.safetensors"
    write_model(path, toy_model())
    sha256 = ModelFile.open(path).digest()
    path.rename(fed.blobs.folder / sha256)
    run = fed.runs.create(wanted or plan(rounds=rounds, evaluation={"metric": metric}), sha256, submitter=submitter).id
    fed.runs.move(run, RunState.FINISHED, allowed=(RunState.QUEUED,), reason=text)
    with fed.runs.store.transaction("a test") as db:
        for number in range(1, rounds + 1):
            start = START + 10 * number
            training, evaluation = json.dumps({"loss": 1 / number}), json.dumps({metric: number / 100})
            db.execute(
                "INSERT INTO rounds (run, number, state, reason, attempt, target, quorum, available, protection,"
                " base_sha256, started, finished, model_sha256, training_metrics, evaluation_metrics)"
                " VALUES (?, ?, 'evaluated', ?, 1, 1, 1, '[]', 'none', ?, ?, ?, ?, ?, ?)",
                (run, number, text, sha256, start, start + 10, sha256, training, evaluation),
            )
            for k, site in enumerate(sites):
                outcome = ("accepted", "", "", k + 1.0)
                if (number, k) == (2, 0):
                    outcome = ("refused", text or "SiteVeto", text or "not today", None)
                elif site == sites[-1] and k:
                    outcome = ("rejected", "LeftOut", text or "excluded by multi-krum", 1000 * (k + 1.0))
                db.executemany(
                    "INSERT INTO participations (run, round, site, num_examples, num_steps, phase, metrics, verdict,"
                    " code, reason, score) VALUES (?, ?, ?, 7, 1, ?, ?, ?, ?, ?, ?)",
                    [
                        (run, number, site, "train", "{}", *outcome),
                        (
                            run,
                            number,
                            site,
                            "evaluate",
                            json.dumps({metric: (number + k) / 100}),
                            "accepted",
                            "",
                            "",
                            None,
                        ),
                    ],
                )
                if timed:
                    db.execute("INSERT INTO traffic VALUES (?, ?, ?, 2000, 1000)", (run, number, site))
                if timed and k != 1:
                    spans = [
                        ["download", start, start + 1],
                        ["train", start + 1, start + 6],
                        ["upload", start + 6, start + 8],
                    ]
                    db.execute(
                        "INSERT INTO timelines VALUES (?, ?, 'train', ?, ?)", (run, number, site, json.dumps(spans))
                    )
    return run
