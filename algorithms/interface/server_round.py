"""The extra vectors that an algorithm exchanges, and the inputs of its server half.

Shape suffixes: D trainable values.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from ...models.layout import Layout
from ...plan import LocalTraining

Vector = npt.NDArray[np.float32]
Tensors = Mapping[str, npt.NDArray[Any]]
Trend = Literal["unknown", "much-better", "better", "same", "worse", "go-back", "recovering"]


@dataclass(frozen=True, slots=True)
class Extra:
    """A float32 vector that is sent with the model or with the update. It is never clipped or compressed.

    Attributes:
        name: Its key in ``Contribution.extras`` or ``SiteRound.broadcast``.
        size: Number of values, such as ``layout.num_trainable``.
        description: What it holds, for ``site preview`` and ``plan check``.
        sensitive: It reveals more about a site's data than the site's updates do, so the site must opt in.
        maskable: False if its sum and the sum of the updates together can reveal one site's update, as when it is a
            site-dependent multiple of the update. Server and sites then refuse secure aggregation.
        noised: It is already differentially private when it leaves the site, or depends only on the number of records,
            which ε takes as public. A committee aggregates no others.
    """

    name: str
    size: int
    description: str
    sensitive: bool = False
    maskable: bool = True
    noised: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerRound:
    """The aggregates of one round. They are the same with and without secure aggregation.

    Attributes:
        number: Round number, starting at 1.
        received_D: The trainable values that the sites received.
        update_D: The aggregated update.
        extras: The mean of each uploaded vector, weighted like the updates. A robust rule combines them like buffers.
        sites: The names of the sites whose updates are in the aggregate.
        total_weight: The sum of their weights.
        max_weight: A site's weight is its number of examples, up to this cap. It is 1 for equal weights.
        clipped: Some site scaled its update down to fit secure aggregation or its own policy.
        training: The plan's local training settings.
        notify: Shows the researcher a warning about the run.
        admits: Returns whether a site may still take part. It is false once a user has removed the site.
        inform: Shows the researcher a statement about the run. Only the first is kept.
        layout: The model's layout.
        num_updates: The number of updates, including those that the rule left out.
        is_robust: The aggregation rule tolerates Byzantine sites.
        pause: Shows the researcher a warning, and pauses the run after this round. A run is paused only once for this.
        is_buffered: The updates are those of the first sites to finish, in an asynchronous run.
        server_learning_rate: The learning rate of the server optimizer, which receives the algorithm's update.
        sites_choose_steps: Automatic DP-SGD settings let a site take a multiple of ``training.steps``.
        trend: For the automatic schedule, how the received model's validation loss compares with the best one so far.
            It is "much-better" if it fell by more than in the round before, "go-back" if the run must return to the
            best model, and "recovering" while the loss is still falling after such a return.
    """

    number: int
    received_D: Vector
    update_D: Vector
    extras: Tensors
    sites: tuple[str, ...]
    total_weight: int
    max_weight: int
    clipped: bool
    training: LocalTraining
    notify: Callable[[str], None]
    admits: Callable[[str], bool] = lambda _site: True
    inform: Callable[[str], None] = lambda _text: None
    layout: Layout | None = None
    num_updates: int = 0
    is_robust: bool = False
    pause: Callable[[str], None] = lambda _text: None
    is_buffered: bool = False
    server_learning_rate: float = 1.0
    sites_choose_steps: bool = False
    trend: Trend = "unknown"
