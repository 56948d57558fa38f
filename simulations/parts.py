"""One torch task as many: sites train on parts of the examples, and all are measured on the same held-out ones."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, fields, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from ..core.extras import explain_imports

with explain_imports():
    import torch
    from torch.utils.data import Subset, TensorDataset

from ..client_sdk.task import Measurement
from ..client_sdk.tasks.torch_task import TorchTask, require_sized
from ..client_sdk.training.trainer import Examples
from ..errors import ConfigError
from ..modelfile import Model
from .partitions import Holdings
from .partitions.partitioners import Indices


@dataclass(frozen=True, slots=True)
class SiteTransform:
    """How a site sees its examples, which are pairs of features and a label.

    Attributes:
        variance: of the Gaussian noise that its instruments add to the features.
        flipped: the number of classes C where a label y is told as C - 1 - y, as an attacker does; 0 where it is true.
        seed: of the noise.
    """

    variance: float = 0.0
    flipped: int = 0
    seed: int = 0

    def of(self, examples: Examples) -> Examples:
        """The examples as they are seen, the same every time."""
        if self == SiteTransform(seed=self.seed):
            return examples
        draw = torch.Generator().manual_seed(self.seed)
        seen = []
        for index in range(len(examples)):
            features, label = examples[index]
            noise = self.variance**0.5 * torch.randn(features.shape, generator=draw)
            seen.append((features + noise, self.flipped - 1 - label if self.flipped else label))
        return seen


IDENTITY = SiteTransform()


def split_task(
    task: TorchTask, sites: Mapping[str, Indices], views: Mapping[str, SiteTransform] | None = None
) -> dict[str, TorchTask]:
    """The task of every site, which has the training examples with these indices.

    A model is measured once on all held-out examples, and every site tells what came of it. Private
    evaluation deals them out instead, so that each example counts once, as in a real federation.

    Raises:
        ConfigError: there is no example with such an index.
    """
    examples, measure = require_sized(task.train_data(), task.name), _Once(task)
    views = views or {}
    return {
        name: _part(
            task,
            views.get(name, IDENTITY).of(_chosen(examples, name, indices)),
            measure,
            slice(number, None, len(sites)),
        )
        for number, (name, indices) in enumerate(sites.items())
    }


def _chosen(examples: Examples, site: str, indices: npt.ArrayLike) -> Examples:
    wanted_N = np.asarray(indices)
    if wanted_N.size and (wanted_N.dtype.kind not in "iu" or wanted_N.min() < 0 or wanted_N.max() >= len(examples)):
        raise ConfigError(
            f"site {site!r} is given examples that are not there, expected indices 0 to {len(examples) - 1}"
        )
    return Subset(examples, wanted_N.tolist())  # type: ignore[arg-type]


def count_examples(task: TorchTask) -> int:
    """How many examples there are to share."""
    return len(require_sized(task.train_data(), task.name))


def labels_of(task: TorchTask) -> npt.NDArray[Any]:
    """The last of what each training example consists of.

    Raises:
        ConfigError: that is no number.
    """
    examples = require_sized(task.train_data(), task.name)
    if isinstance(examples, TensorDataset):
        return examples.tensors[-1].numpy()
    try:
        return np.array([float(examples[index][-1]) for index in range(len(examples))])
    except (TypeError, ValueError, IndexError):
        raise ConfigError(
            f"the examples of task {task.name!r} do not end with a label, which this partition goes by",
            hint="share them by a partition of your own: simulate(task, sites=[indices, …])",
        ) from None


def count_labels(tasks: Mapping[str, TorchTask]) -> Holdings | None:
    """Who holds which labels where each site has a task of its own; None if their examples have no label."""
    try:
        labels = [labels_of(task) for task in tasks.values()]
    except ConfigError:
        return None
    ends = np.cumsum([len(labels_N) for labels_N in labels])
    sites = np.split(np.arange(ends[-1]), ends[:-1])
    return Holdings.of(np.concatenate(labels), dict(zip(tasks, sites, strict=True)))


@dataclass(frozen=True, kw_only=True)
class _Part(TorchTask):
    measure: Callable[[Model], Measurement]
    share: slice

    def evaluate_examples(self, model: Model) -> Iterator[Mapping[str, float]]:
        examples = self.test_data()
        own = None if examples is None else _chosen(examples, self.name, np.arange(len(examples))[self.share])
        return TorchTask.evaluate_examples(replace(self, test_data=lambda: own), model)

    def evaluate_interruptibly(self, model: Model, check: Callable[[], None]) -> Measurement:
        check()
        return self.measure(model)


def _part(task: TorchTask, examples: Examples, measure: Callable[[Model], Measurement], share: slice) -> _Part:
    kept = {field.name: getattr(task, field.name) for field in fields(TorchTask)}
    return _Part(**kept | {"train_data": lambda: examples, "measure": measure, "share": share})


class _Once:
    """Measures each model once, whoever asks, as long as no other comes between."""

    def __init__(self, task: TorchTask) -> None:
        self._task = task
        self._last: tuple[Model, Measurement] | None = None

    def __call__(self, model: Model) -> Measurement:
        if self._last is None or not _equal(self._last[0], model):
            self._last = model, self._task.evaluate(model)
        return self._last[1]


def _equal(one: Model, other: Model) -> bool:
    return (
        np.array_equal(one.trainable_D, other.trainable_D)
        and np.array_equal(one.buffers_B, other.buffers_B)
        and np.array_equal(one.counters_C, other.counters_C)
    )
