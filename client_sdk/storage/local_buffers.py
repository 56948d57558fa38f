"""Buffers, such as BatchNorm statistics, that stay at the site between rounds (a plan's ``buffers = "local"``)."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np

from ...core.files import atomic_write, storage_errors, sync_folder
from ...models.modelfile import Model
from ...protos.messages import Work


def restore_local_buffers(model: Model, folder: Path, work: Work) -> Model:
    """Return the model with this site's saved float (``buffers_B``) and integer (``counters_C``) buffers, if any.

    Training uses those of an earlier round, so that a retry after a crash starts from the same state. Evaluation uses
    the newest. A restored server may repeat rounds whose buffers are deleted; the site then uses those of a later one.
    """
    limit = work.round if work.phase.trains else work.round + 1
    rounds = _list_rounds(folder, work.run)
    saved = [number for number in rounds if number < limit] or [number for number in rounds if number > work.round]
    if not saved:
        return model
    raw = _path(folder, work.run, max(saved)).read_bytes()
    split = model.buffers_B.nbytes
    if len(raw) != split + model.counters_C.nbytes:
        return model
    return replace(
        model,
        buffers_B=np.frombuffer(raw[:split], np.float32).copy(),
        counters_C=np.frombuffer(raw[split:], np.int64).copy(),
    ).with_scale(model.scale)


def save_local_buffers(model: Model, folder: Path, work: Work) -> None:
    """Save a trained model's buffers and counters for the run's next rounds."""
    with atomic_write(_path(folder, work.run, work.round)) as file:
        file.write(model.buffers_B.tobytes() + model.counters_C.tobytes())
    # Keep the previous round too, in case this round is trained again. Later rounds were lost in a restore.
    rounds = _list_rounds(folder, work.run)
    for number in set(rounds) - {*[number for number in rounds if number <= work.round][-2:]}:
        _path(folder, work.run, number).unlink(missing_ok=True)


def discard_local_buffers(folder: Path, work: Work) -> None:
    """Durably delete the buffers of a round, or raise ``StoreError``."""
    with storage_errors(f"removing the buffers of round {work.round} from {folder}"):
        _path(folder, work.run, work.round).unlink(missing_ok=True)
        sync_folder(folder)


def _list_rounds(folder: Path, run: str) -> list[int]:
    return sorted(int(path.name.split(".")[-2]) for path in folder.glob(f"{run}.*.buffers"))


def _path(folder: Path, run: str, round: int) -> Path:
    return folder / f"{run}.{round}.buffers"
