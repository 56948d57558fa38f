"""A script approves a change to a running site's code, and a private run follows."""

from pathlib import Path

import clinic
import foedus
from administrator import run_command

code = Path("clinic.py").resolve()
plan = {
    "rounds": 2,
    "training": {"epochs": 1},
    "privacy": {"unit": "example", "target_epsilon": 4.0},
    "evaluation": {"every": 0},
}
policy = {"datasets": {"risk": {"max_epsilon": 8.0}}}
with foedus.local_federation(f"{code}:task", sites={"north": {"seed": 1}}, policy=policy) as federation:
    code.write_text(code.read_text().replace("size=400", "size=300"))
    assert run_command("site", "approve", "--yes", "--home", federation.folder / "north")["tasks"][0]["approved"]
    run = federation.client.wait(federation.client.submit({"name": "study", "task": "risk"} | plan, clinic.task()))
    assert run.state == "finished", run.reason
