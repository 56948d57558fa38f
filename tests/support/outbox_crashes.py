"""Crash test of the outbox: kill a process after each line that the outbox executes, and inspect the stored state.

``test_outbox.py`` runs this script in a separate process, where forking is safe.
"""

import sys
from functools import partial
from pathlib import Path

import foedus.client_sdk.storage.outbox as outbox_module
from foedus.client_sdk.storage import database
from foedus.client_sdk.storage.outbox import Outbox, UpdateMetadata
from foedus.core import files
from foedus.core.clock import ManualClock
from foedus.protos.messages import Receipt
from killed_at_a_line import killed_at

MODEL, LAYOUT = "a" * 64, "b" * 64
BLOCKS = [b"one" * 1000, b"two" * 1000]
WATCHED = {module.__file__ for module in (outbox_module, files, database)}
STEPS = ("opened", "begun", "put", "delivered", "released")


def life(folder: Path, say) -> None:
    box = Outbox.open(folder, ManualClock())
    say("opened")
    box.begin("run", 1, MODEL, 7)
    say("begun")
    box.put(
        "run",
        1,
        MODEL,
        BLOCKS,
        UpdateMetadata(layout_sha256=LAYOUT, num_examples=3, num_steps=4, metrics={"loss": 0.5}),
    )
    say("put")
    box.record_receipt("run", 1, MODEL, Receipt(True))
    say("delivered")
    box.release("run", 1)
    say("released")


def inspect(folder: Path, said: list[str]) -> str:
    box = Outbox.open(folder, ManualClock())
    found = box.find("run", 1, MODEL)
    left = {path.name for path in folder.iterdir() if path.suffix in (".update", ".tmp") or ".tmp" in path.name}
    assert left == (set() if found is None else {"run-1.update"}), left
    if found is not None:
        assert found.path.read_bytes() == b"".join(BLOCKS)
        assert (found.header.num_examples, found.header.num_steps, found.header.metrics) == (3, 4, {"loss": 0.5})
        assert found.seed == 7
    done = box.rounds_done("run")
    last = said[-1] if said else ""
    if last in ("", "opened"):
        assert found is None
        assert done == 0
        state = "none"
    elif last == "begun":
        assert done == (found is not None)
        state = "whole" if found else "none"
    elif last == "put":
        assert found is not None
        assert done == 1
        state = "delivered" if found.receipt else "whole"
    else:
        assert done == 1
        assert last == "delivered" or found is None
        assert found is None or found.receipt == Receipt(True)
        state = "delivered" if found else "released"
    box.close()
    return state


def main(base: Path) -> None:
    seen: dict[str, int] = {}
    lines, over = 0, False
    while not over:
        folder = base / str(lines)
        folder.mkdir()
        said, over = killed_at(lines, WATCHED, partial(life, folder))
        assert said == list(STEPS[: len(said)])
        state = inspect(folder, said)
        seen[state] = seen.get(state, 0) + 1
        lines += 1
    print(lines, *(f"{state}={count}" for state, count in sorted(seen.items())))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
