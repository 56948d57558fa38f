"""The preview of a split learning plan. Like the run itself, it does not build the worker's layers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from ...client_sdk.task import Task, TrainingJob
from ...core.files import private_folder, write
from ...core.parameters import use_parameters
from ...errors import ConfigError
from ...models.interchange.checkpoint import is_foedus_model
from ...models.layout import Role
from ...models.modelfile import ModelFile
from ...plan import SplitLearning

PAYLOAD = (
    "in every step, {disclosure}; in evaluation, the activations of every held-out example; after training, the "
    "site's trained tensors. Nothing is masked: the server and the split worker can read it all"
)


def preview_split(
    task: Task, settings: SplitLearning, job: TrainingJob, model: Path | None, folder: Path
) -> dict[str, Any]:
    """Write the first step's message to ``folder/step.bin``, and return the description of what the site sends.

    Raises:
        ConfigError: The model cannot be split as planned, or ``model`` is a checkpoint that needs conversion.
    """
    from .first_step import record_first_step
    from .parts import require_splittable

    if model is not None and not is_foedus_model(model):
        raise ConfigError(
            f"converting the checkpoint {model} would build the whole model at this site",
            hint="omit --model, or pass a file from 'foedus task init'",
        )
    with use_parameters(job.training.parameters):
        step = record_first_step(require_splittable(task), settings, job, ModelFile.open(model) if model else None)
    write(private_folder(folder) / "step.bin", step.content, mode=0o600)
    held = [tensor for tensor in step.layout.tensors if tensor.name in step.held]
    return {
        "holds": PAYLOAD.format(disclosure=settings.describe_disclosure()),
        "split": {
            "worker": settings.worker,
            "weights": str(model) if model else "random",
            "values_at_site": sum(tensor.size for tensor in held),
            "values_in_model": sum(tensor.size for tensor in step.layout.tensors),
            "step_bytes": len(step.content),
            "step_tensors": step.tensors,
            "step_header": step.header,
        },
        "tensors": [
            {"name": tensor.name, "shape": list(tensor.shape), "role": tensor.role.value}
            for tensor in held
            if tensor.role is not Role.FROZEN
        ],
    }
