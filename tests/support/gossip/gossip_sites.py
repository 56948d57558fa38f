"""Helpers for gossip runs with real sites and a real server in one process."""

from __future__ import annotations

from contextlib import asynccontextmanager

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from loopback import plan
from peer_sites import EVERYBODY, LISTENS
from real_sites import TASK, enrolled, serving, sign_roster

STEP = 'arrays["w"] = arrays["w"] + 1'


def gossip(**changes):
    settings = {"topology": "full", **changes.pop("gossip", {})}
    values = {"coordinator": "gossip", "gossip": settings, "cohort": {"minimum": 2}, "evaluation": {"every": 1}}
    return plan(**{**values, **changes})


@asynccontextmanager
async def gossiping(local, steps, listening=()):
    """Run sites whose training adds ``steps[name]`` to each weight. Yield their homes and asyncio tasks by name."""
    operator, homes = Ed25519PrivateKey.generate(), {}
    for name, step in steps.items():
        source = TASK.replace(STEP, f'arrays["w"] = arrays["w"] + {step}')
        config = LISTENS if name in listening else ""
        homes[name] = await enrolled(local, name, operator, source=source, policy_tables=EVERYBODY, config=config)
    sign_roster(local, operator)
    async with serving(local, *homes.values()) as sites:
        yield homes, sites
