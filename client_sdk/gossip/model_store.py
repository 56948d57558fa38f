"""What a site has of its gossip runs, on its disk: its own model, as it stands between two rounds."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Literal, TypeAlias

import numpy as np
import numpy.typing as npt

from ...aggregators.gossip.state import GossipState
from ...core.files import private_folder, storage_errors
from ...errors import NotFound
from ...modelfile import Model, ModelFile, model_sha256, write_model
from ...protos.messages import Evaluation, Phase, Work
from ..task import Measurement
from .arrays import read_arrays, write_arrays

# What a site keeps of its own models: the newest, and the last that is a mean of several sites'; for as long as a round
# is not over also that with which it began, and that which is given into a merge.
SnapshotName: TypeAlias = Literal["own", "shared", "begun", "given"]


@dataclass(frozen=True, slots=True, eq=False)
class LocalModel:
    """A site's own model after a piece of work.

    Attributes:
        state: its trainable values and buffers, with what the way of mixing keeps.
        counters_C: its counters; those of other sites never come.
        said: what the server is told of it, and after which work.
        rounds_done: in how many rounds it was trained here.
    """

    state: GossipState
    counters_C: npt.NDArray[np.int64]
    report: Evaluation
    rounds_done: int


@dataclass(frozen=True, slots=True)
class GossipStore:
    """A folder with one folder for each run. Its methods read and write whole models: call them in a thread.

    Each raises ``Corrupt`` or ``StoreError`` where a file is damaged, or cannot be read or written.
    """

    folder: Path

    def find(self, beginning: str) -> str:
        """The run whose id begins so.

        Raises:
            NotFound: there is none here, or more than one.
        """
        runs = [path.name for path in self.folder.glob("*") if path.name.startswith(beginning)]
        if len(runs) != 1:
            raise NotFound(
                f"{len(runs)} gossip runs of this site have an id beginning with {beginning!r:.80}, expected one"
            )
        return runs[0]

    def save_initial(self, run: str, initial: Model) -> None:
        """Keep the model that a run begins with: its layout and frozen tensors are those of every site's."""
        private_folder(self.folder)
        private_folder(self.folder / run)
        write_model(self._path(run, "initial"), initial)

    def load_initial(self, run: str) -> Model | None:
        """The model that a run began with, if the site has it."""
        return ModelFile.open(self._path(run, "initial")).read() if self._path(run, "initial").exists() else None

    def num_values(self, run: str) -> int:
        """How many values sites mix."""
        layout = ModelFile.open(self._path(run, "initial")).layout
        return layout.num_trainable + layout.num_buffers

    def load(self, run: str, kept: SnapshotName = "own", round: int | None = None) -> LocalModel | None:
        """The site's own model, as it was last kept, or set aside in a round."""
        path = self._path(run, kept, round)
        if not path.exists():
            return None
        arrays, metadata = read_arrays(path)
        said = json.loads(metadata["said"])
        work = Work(said["work"]["run"], said["work"]["round"], Phase(said["work"]["phase"]))
        said = Evaluation(**{**said, "work": work})
        return LocalModel(GossipState.from_arrays(arrays), arrays["counters"], said, int(metadata["rounds_done"]))

    def save(
        self,
        work: Work,
        initial: Model,
        state: GossipState,
        counters_C: npt.NDArray[np.int64],
        measured: Measurement,
        rounds_done: int,
        attempt: int = 0,
        enter: Callable[[str], object] = str,
    ) -> LocalModel:
        """Put what came of a piece of work in the place of the site's own model, with what is said of it.

        Before that ``enter`` is given the model's SHA-256, to write down of what it is made. ``initial`` is the model
        that the run began with.
        """
        sha256 = model_sha256(unflatten_model(initial, state, counters_C) if state.ready else initial)
        enter(sha256)
        said = Evaluation(work, sha256, measured.num_examples, dict(measured.metrics), attempt)
        metadata = {"said": json.dumps(asdict(said)), "rounds_done": str(rounds_done)}
        write_arrays(self._path(work.run, "own"), state.arrays() | {"counters": counters_C}, metadata)
        return LocalModel(state, counters_C, said, rounds_done)

    def snapshot(self, run: str, kept: SnapshotName, round: int | None = None) -> None:
        """Keep the site's own model, as it is now, under another name too, perhaps until a round is over.

        It takes no time, and room once there is a newer one.
        """
        path = self._path(run, kept, round)
        private_folder(path.parent)
        with storage_errors(f"setting {path} aside"):
            path.unlink(missing_ok=True)
            os.link(self._path(run, "own"), path)

    def load_model(self, run: str) -> Model:
        """The site's own model, as any other.

        Raises:
            NotFound: it has none of this run.
        """
        initial, own = self.load_initial(run), self.load(run)
        if initial is None or own is None or not own.state.ready:
            raise NotFound(f"this site has no model of run {run!r:.80}")
        return unflatten_model(initial, own.state, own.counters_C)

    def round_folder(self, run: str) -> Path:
        """Where what is sent lies until its round is over, in files whose names begin with its number."""
        return self.folder / run / "parcels"

    def delete_round_files(self, run: str, through: int) -> None:
        """Remove what was sent, and set aside, in rounds up to one."""
        for path in self.round_folder(run).glob("[0-9]*"):
            if int(path.name.split(".")[0]) <= through:
                path.unlink(missing_ok=True)

    def _path(self, run: str, name: str, round: int | None = None) -> Path:
        return (
            self.folder / run / f"{name}.safetensors" if round is None else self.round_folder(run) / f"{round}.{name}"
        )


def flatten_model(model: Model) -> npt.NDArray[np.float32]:
    """What sites mix: the trainable values, then the buffers."""
    return np.concatenate([model.trainable_D, model.buffers_B])


def unflatten_model(initial: Model, state: GossipState, counters_C: npt.NDArray[np.int64]) -> Model:
    """A site's own model; its frozen tensors are those that the run began with."""
    trainable_D, buffers_B = np.split(state.values_D, [initial.layout.num_trainable])
    return replace(initial, trainable_D=trainable_D, buffers_B=buffers_B, counters_C=counters_C)
