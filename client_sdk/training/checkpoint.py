"""Checkpoints for resuming local training within a round."""

from __future__ import annotations

import hashlib
import zipfile
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ...core.clock import Clock
from ...core.files import atomic_write, private_folder, storage_errors
from ...models.modelfile import Model
from ..task import TrainingJob
from .update import Updater

READ_ERRORS = (OSError, EOFError, NotImplementedError, zipfile.BadZipFile)


@dataclass(frozen=True, slots=True)
class Progress:
    """Progress of local training.

    Attributes:
        num_steps: Optimizer steps completed.
        num_seen: Examples processed, counting repeats.
        loss_sum: Sum of their losses.
        elapsed_seconds: Training time, including time before a restart.
        clip_norm: Current DP-SGD clip norm, which adaptive clipping changes.
    """

    num_steps: int = 0
    num_seen: int = 0
    loss_sum: float = 0.0
    elapsed_seconds: float = 0.0
    clip_norm: float | None = None


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A checkpoint file per run and site. A file from a different job is ignored and overwritten.

    It holds no RNG state, because every step is seeded from the job's seed and the step number. A cluster uses
    ``torch.distributed.checkpoint`` instead, whose import alone could outlast the five seconds after a cancellation.
    """

    path: Path
    job: str  # digest of the job's settings and received model

    @staticmethod
    def for_job(job: TrainingJob, received: Model, num_examples: int, variant: str = "") -> Checkpoint | None:
        """Return the job's checkpoint, or None if the job has no checkpoint folder.

        ``variant`` describes any further settings that the saved state depends on.
        """
        if job.checkpoints is None:
            return None
        owner = hashlib.sha256(f"{job.run}/{job.site}".encode()).hexdigest()[:16]
        identity = hashlib.sha256(
            f"{job.run}/{job.site}/{job.round}/{job.seed}/{num_examples}/{torch.__version__}/"
            f"{received.layout.digest}/{job.training.model_dump_json()}"
            f"/{job.privacy.fingerprint() if job.privacy else None}{variant}".encode()
        )
        for vector in (received.trainable_D, received.buffers_B, received.counters_C):
            identity.update(vector.tobytes())
        if received.base is not None:
            identity.update(received.base.sha256.encode())
        else:
            for name in sorted(received.frozen):
                identity.update(received.frozen[name])
        return Checkpoint(job.checkpoints / f"training-{owner}.pt", identity.hexdigest())

    def save(self, module: nn.Module, optimizer: Optimizer | Updater, progress: Progress) -> None:
        """Save the training state atomically; raise StoreError on failure."""
        state = {
            "job": self.job,
            "progress": asdict(progress),
            "tensors": _mutable_tensors(module),
            "optimizer": optimizer.state_dict(),
        }
        private_folder(self.path.parent)
        with atomic_write(self.path, mode=0o600) as file:
            torch.save(state, file)

    def restore(self, module: nn.Module, optimizer: Optimizer | Updater) -> Progress:
        """Load the saved state into the module and optimizer. Start over if the file is missing or damaged."""
        state = self._read()
        if state is None:
            return Progress()
        with torch.no_grad():
            for name, tensor in _mutable_tensors(module).items():
                tensor.copy_(state["tensors"][name])
        optimizer.load_state_dict(state["optimizer"])
        return Progress(**state["progress"])

    def discard(self) -> None:
        """Delete the checkpoint of a finished job."""
        with storage_errors(f"removing {self.path}"):
            self.path.unlink(missing_ok=True)

    def _read(self) -> dict[str, Any] | None:
        try:
            with zipfile.ZipFile(self.path) as archive:
                if archive.testzip() is not None:  # checks every member's CRC-32, which torch.load does not
                    return None
        except READ_ERRORS:
            return None
        state = torch.load(self.path, map_location="cpu", weights_only=True)
        if not isinstance(state, dict) or state.get("job") != self.job:
            return None
        return state


class PeriodicSaver:
    """A ``Saver`` for one process, which saves ``checkpoint`` every ``seconds``."""

    def __init__(
        self, checkpoint: Checkpoint, module: nn.Module, updater: Updater, clock: Clock, seconds: float
    ) -> None:
        self._save, self._clock, self._seconds = partial(checkpoint.save, module, updater), clock, seconds
        self._saved = clock.monotonic()

    def due(self) -> bool:
        return self._clock.monotonic() - self._saved >= self._seconds

    def save(self, progress: Progress) -> None:
        self._saved = self._clock.monotonic()
        self._save(progress)


def _mutable_tensors(module: nn.Module) -> dict[str, Tensor]:
    """Return the trainable parameters and all buffers, including non-persistent ones."""
    parameters = {f"parameter/{name}": p.detach() for name, p in module.named_parameters() if p.requires_grad}
    return parameters | {f"buffer/{name}": buffer.detach() for name, buffer in module.named_buffers()}
