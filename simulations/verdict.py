"""The verdict that a server would give on a simulated run."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, replace
from typing import Any

from ..plan import Plan
from ..server.api.verdict import RunVerdict, decide_verdict
from .history import History, Round

HeldOutSizes = Mapping[str, Mapping[int, int]]  # as each site has reported it, by site and evaluated round


def judge_history(plan: Plan, sizes: HeldOutSizes, history: History) -> RunVerdict | None:
    """Return ``history.verdict``."""
    run = {
        "state": "finished",
        "plan": plan.model_dump(mode="json"),
        "round": len(history.rounds),
        "rounds": [_describe_round(round, sizes) for round in history.rounds],
        "notices": [asdict(notice) for notice in history.notices],
        "privacy": history.privacy,
        "sites": [{"site": site, "num_counted": 0} for site in sizes],
        "initial_sha256": "initial",
        "best_sha256": "",  # a simulation returns only the last model
    }
    verdict = decide_verdict(run)
    epsilon = history.privacy_loss.epsilon if history.privacy_loss else None
    return verdict and replace(
        verdict,
        sites=tuple(sorted(sizes)),
        participation=f"Simulated sites: {len(sizes)}.",
        epsilon=None if epsilon == math.inf else epsilon,
        privacy=history.privacy or verdict.privacy,
    )


def _describe_round(round: Round, sizes: HeldOutSizes) -> dict[str, Any]:
    accepted = {"phase": "evaluate", "verdict": "accepted"}
    return {
        "number": round.number,
        "state": "evaluated",
        "model_sha256": "",
        "evaluation_metrics": round.metrics,
        "pooled": round.pooled,
        "participations": [
            {**accepted, "site": site, "metrics": metrics, "num_examples": sizes[site].get(round.number, 0)}
            for site, metrics in round.site_metrics.items()
        ],
    }
