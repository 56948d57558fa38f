"""The frozen tensors that a task builds itself, such as pretrained weights, as a source for a base named by digest."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Protocol, runtime_checkable

from ...core.digest_cache import DigestCache
from ...models.frozen_base import FrozenBase, Raw, hash_tensors
from ...models.modelfile import Model
from ..task import Task


@runtime_checkable
class FrozenTask(Protocol):
    """A task that can expose its frozen tensors without the cost of ``initial``."""

    def frozen_tensors(self) -> Mapping[str, Raw]:
        """Build the model as a job does, and return the bytes of its frozen tensors by name."""
        ...


def build_frozen(task: Task) -> Mapping[str, Raw]:
    """Return the frozen tensors that a task builds at this site."""
    return task.frozen_tensors() if isinstance(task, FrozenTask) else task.initial(0).frozen


def with_own_base(model: Model, task: Task) -> Model:
    """Let the task supply the frozen tensors that a model only names. Each is verified when it is read."""
    if model.base is None:
        return model
    return replace(model, frozen=replace(model.base, build=partial(build_frozen, task)))


@contextmanager
def guard_base(model: Model, task: Task) -> Iterator[Model]:
    """Yield ``with_own_base(model, task)``, and raise BaseUnavailable afterwards if the loaded base has changed."""
    if model.base is None:
        yield model
        return
    with remember_verified(replace(model.base, build=partial(build_frozen, task), rechecks=[])) as base:
        yield replace(model, frozen=base)
        while base.rechecks:
            base.rechecks.pop()()


@contextmanager
def remember_verified(base: FrozenBase) -> Iterator[FrozenBase]:
    """Yield the base with the digest cache of its store, so that later jobs do not hash the same files again."""
    verified = DigestCache(base.store and base.store / f"{base.sha256}.verified")
    try:
        yield replace(base, verified=verified)
    finally:
        verified.save()


def list_seed_independent(task: Task, model: Model, seed: int) -> list[str]:
    """Return the frozen tensors of ``model``, built from ``seed``, that the task also builds from another seed.

    These are the pretrained weights. Random ones are not reproducible across machines and PyTorch versions.
    """
    other = hash_tensors(task.initial(seed + 1).frozen)
    return [name for name, digest in hash_tensors(model.frozen).items() if other[name] == digest]
