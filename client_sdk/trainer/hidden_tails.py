"""Find a raw input whose few large values the noise would hide from the automatic scales.

The result depends on private records, so only commands that send nothing may use it.
"""

from __future__ import annotations

from contextlib import suppress

import numpy as np

from ...algorithms.private_training.selection import select_private_training
from ...algorithms.tuning.scaling import find_hidden_tails, is_new_layer
from ...models.structure import INPUTS, encode_structure, find_structure
from ...plan import DEFAULT_MIN_SITES, Plan
from ..tasks.torch_scales import open_scale_reader
from ..tasks.torch_task import TorchTask
from ..training.batch_types import to_device

_NUM_EXAMPLES, _MAX_LISTED = 512, 5
_FAULT = (
    "The inputs {inputs} of {layer.weight} have a few values far from all others. The noise would hide them from the "
    "automatic scales, and those records would get arbitrary predictions. Put foedus.Standardize({layer.width}) before "
    "that layer, or pass the logarithm of these columns."
)


def describe_hidden_tails(task: TorchTask, plan: Plan) -> str:
    """Return the fault and its fix if some records would get arbitrary predictions under a resolved plan, or ""."""
    if plan.example_privacy is None or not plan.example_privacy.tunes("scales") or plan.ignores_noise_limit:
        return ""
    guessed = find_structure(layout := task.layout())
    structure = find_structure(layout.with_structure(encode_structure(layout, guessed.head, guessed.first) + INPUTS))
    if (layer := structure.scaled) is None:
        return ""
    module, data = task.fresh().to(task.checked_device), task.batches(task.train_data(), 1, task.checked_device)
    views = {name: module.get_parameter(name).numpy(force=True) for name in (layer.weight, layer.bias)}
    if not is_new_layer(layer, views):
        return ""
    rows, batches = [], list[object]()
    with open_scale_reader(task, module, structure) as reader:
        for index in np.random.default_rng(0).permutation(len(data.examples))[:_NUM_EXAMPLES].tolist():
            with suppress(Exception):  # the scan of the examples reports errors
                rows += reader.read(batch := to_device(data.load([index]), data.device))
                batches = [*batches[:7], batch]
        if not reader.can_scale(batches):
            return ""
    people = task.find_units(data.examples, data.check)
    count = len(data.examples if people is None else people.examples)
    event = select_private_training(plan).calibrate(count, 1, noise_multiplier=1.0).histograms
    assert event is not None  # noqa: S101  (the plan measures scales)
    noise = event.noise_multiplier / (event.sampling_probability * count * DEFAULT_MIN_SITES**0.5)
    inputs = find_hidden_tails(rows, noise)[:_MAX_LISTED]
    return _FAULT.format(inputs=inputs, layer=layer) if inputs else ""
