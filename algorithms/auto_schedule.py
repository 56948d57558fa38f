"""The algorithm of a plan without DP that leaves out rounds or [training]. See docs/design/automatic-schedule.md.

Sites send nothing beyond their updates. The server steers their learning rate by the aggregates, and by the trend of
the validation loss (``server.rounds.convergence``). Shape suffix: D trainable values.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import numpy as np

from ..errors import ConfigError, InvalidUpdate
from ..models.layout import Layout, Role
from ..models.modelfile import Model
from ..models.structure import SMALL_NETWORK_VALUES, list_linear_layers
from ..plan import AUTO_SCHEDULE, LocalTraining, Plan
from .interface import Algorithm, Contribution, Extra, Feature, ServerRound, SiteRound, Tensors, Vector
from .tuning.direction import view_tensors
from .tuning.initial_head import looks_untrained

RATE = "rate"  # two factors of the learning rate: its growth, which is at least 1, and its decay, which is at most 1
IS_NEW_MLP = "is_new_mlp"
# In the server's state: the best model's weights, the norm of the step that led to it, and the latest aggregate.
BEST, BEST_STEP, PREVIOUS = "best", "best_step", "previous"
STATE_SCHEDULE = 'state rounds and [training], such as epochs = 1, optimizer = "adam" and learning_rate = 0.001'
ROUNDS_WITHOUT_VALIDATION = 30
FIRST_DECAY_WITHOUT_VALIDATION = 20
MAX_EVALUATION_GAP = 10  # in rounds; the first evaluation must precede that decay

STEP_NORM = 0.2  # of an Adam step in which every value moves by the learning rate
MAX_ADAM_RATE = 0.01
GROWTH, DECAY, BACKTRACKING_DECAY = 2.0, 0.7, 0.25
MAX_GROWTH, MIN_DECAY = 2.0**20, 2.0**-20
BACKTRACKING_STEP = 0.1  # the distance that a return leaves to the best model, relative to the step before it
ALIGNED, PARALLEL = 0.5, 0.97  # cosines between consecutive aggregates
WEIGHT_DECAY = 0.2  # the share of its weights that a new MLP loses in a round, summed over its layers
SHORT_STEP = 0.005  # relative to the norm of the weights
WARM_UP_DECAY = 0.4  # once the rate has decayed so far, short steps are intended
NUM_RETRIES, RETRY_FACTOR = 3, 0.1  # after a local loss that is not finite


class AutomaticTraining(LocalTraining):
    """The settings that the automatic schedule gives a task. They never leave the site.

    Attributes:
        is_damped: Use ``DampedAdam`` for the optimizer "adam".
        avoids_single_example: Adjust the batch size if an epoch would end with one example, which BatchNorm rejects.
    """

    is_damped: bool
    avoids_single_example: bool


class AutoSchedule(Algorithm):
    """FedAvg with an automatic optimizer, learning rate and end. ``rounds`` is the most that the run takes."""

    name = AUTO_SCHEDULE
    conflicts = {Feature.SERVER_OPTIMIZER: "the server must be able to return to an earlier model"}

    def validate_plan(self, plan: Plan) -> None:
        if plan.split is not None:
            raise ConfigError("the automatic schedule cannot steer a split worker", hint=STATE_SCHEDULE)
        if plan.evaluation.every > MAX_EVALUATION_GAP:
            raise ConfigError(
                f"the automatic schedule needs an evaluation at least every {MAX_EVALUATION_GAP} rounds",
                hint=f"remove evaluation.every, or {STATE_SCHEDULE}",
            )

    def downloads(self, _layout: Layout) -> tuple[Extra, ...]:
        return (Extra(RATE, 2, "the factors of the learning rate"), Extra(IS_NEW_MLP, 1, "whether the weights decay"))

    def broadcast(self, state: Tensors) -> Tensors:
        return {RATE: state[RATE], IS_NEW_MLP: state[IS_NEW_MLP]}

    def update(self, state: Tensors, round: ServerRound) -> tuple[Vector, Tensors]:
        growth, decay = state.get(RATE, np.ones(2)).tolist()
        update_D, after = round.update_D, {**state, PREVIOUS: round.update_D}
        if not state:
            after[IS_NEW_MLP] = np.array([_is_new_mlp(round)], np.float32)
        if round.trend in ("better", "much-better"):
            after[BEST] = round.received_D
            after[BEST_STEP] = np.array([np.linalg.norm(state.get(PREVIOUS, update_D))])
        if round.trend == "go-back" and BEST in state:
            update_D = _go_back(state, round.received_D)
            del after[PREVIOUS]
            decay *= BACKTRACKING_DECAY
        elif not round.training.states("schedule"):
            factor = _choose_factor(round, state, decay)
            growth *= max(factor, 1.0)
            decay *= min(factor, 1.0)
        after[RATE] = np.array([min(growth, MAX_GROWTH), max(decay, MIN_DECAY)], np.float32)
        return update_D, after

    def train(self, site: SiteRound) -> Contribution:
        growth, decay = _read_rate(site.broadcast)
        if site.training.states("learning_rate"):
            growth = 1.0
        task = _unwrap(site.task)
        has_optimizer = callable(getattr(task, "optimizer", None))
        is_flower_client = hasattr(task, "describe_ported")
        if not has_optimizer and not is_flower_client:
            training, start = _choose_training(site, task), site.received
            if getattr(training, "is_damped", False) and not site.training.states("weight_decay"):
                start = _decay_weights(site, decay**2)  # it ends before the steps do, and so leaves no bias
            return Contribution(_train_until_finite(site, start, training, growth * decay))
        # The task's optimizer need not read the plan's rate, so the site shortens the whole update instead.
        training = site.training
        if (
            has_optimizer and getattr(task, "recipe", None) is None
        ):  # ported code would take the rate for one that the plan states
            training = _choose_training(site, task)
            training = training.model_copy(update={"learning_rate": training.learning_rate * growth})
        trained = site.train(site.received, training=training)
        return Contribution(trained, update_D=(trained.trainable_D - site.received.trainable_D) * np.float32(decay))


def _go_back(state: Tensors, received_D: Vector) -> Vector:
    """Return the change to a model near the best one, on the way from that to the received one.

    This shortens steps that were already taken, so no site trains from any model twice.
    """
    way_D = np.subtract(state[BEST], received_D, dtype=np.float64)
    distance = max(float(np.linalg.norm(way_D)), 1e-30)
    kept = BACKTRACKING_STEP * min(1.0, float(state[BEST_STEP][0]) / distance)
    return np.asarray(way_D * (1 - kept), np.float32)


def _choose_factor(round: ServerRound, state: Tensors, decay: float) -> float:
    """Return the change of the learning rate. Aggregates keep their direction while the steps are too short."""
    cosine = 0.0
    if PREVIOUS in state:
        cosine = _compute_cosine(round.update_D, state[PREVIOUS])
    if round.trend == "worse":
        return DECAY
    if round.trend == "recovering":
        return 1.0
    lacks_validation = BEST not in state and round.trend == "unknown"
    if lacks_validation and (cosine < 0 or round.number >= FIRST_DECAY_WITHOUT_VALIDATION):
        return DECAY
    if cosine > PARALLEL:
        return GROWTH
    if cosine > ALIGNED and round.trend == "much-better":
        return GROWTH
    # In a large network, the noise of the batches hides the direction. The first rate is too low for many of them.
    is_short = np.linalg.norm(round.update_D) < SHORT_STEP * np.linalg.norm(round.received_D)
    if is_short and cosine > 0 and decay > WARM_UP_DECAY:
        return GROWTH
    return 1.0


def _compute_cosine(first_D: Vector, second_D: Vector) -> float:
    norms = float(np.linalg.norm(first_D)) * float(np.linalg.norm(second_D))
    if not 0 < norms < math.inf:
        return 0.0
    return float(first_D @ second_D) / norms


def _is_new_mlp(round: ServerRound) -> bool:
    """Return whether the model is a small MLP whose layers all still have PyTorch's initial distribution."""
    layout = round.layout
    if layout is None or layout.num_trainable > SMALL_NETWORK_VALUES or layout.of(Role.FROZEN):
        return False
    layers = list_linear_layers(layout).values()
    matrices = [tensor for tensor in layout.of(Role.TRAINABLE) if len(tensor.shape) > 1]
    if len(layers) < 2 or len(layers) != len(matrices):
        return False
    weights = view_tensors(layout, round.received_D.astype(np.float64))
    return all(looks_untrained(weights[layer.weight], layer.width) for layer in layers)


def _decay_weights(site: SiteRound, strength: float) -> Model:
    """Shrink the weights of a new MLP. Their random start adds a function that a weak signal cannot remove."""
    model = site.received
    if not site.broadcast.get(IS_NEW_MLP, np.zeros(1))[0]:
        return model
    weights_D = model.trainable_D.astype(np.float64)
    weights, layers = view_tensors(model.layout, weights_D), list_linear_layers(model.layout).values()
    for layer in layers:
        weights[layer.weight] *= 1 - strength * WEIGHT_DECAY / len(layers)
    return replace(model, trainable_D=weights_D.astype(np.float32))


def _read_rate(broadcast: Tensors) -> tuple[float, float]:
    """Return the growth and the decay. The bounds keep a server from exceeding a rate that the plan states."""
    growth, decay = broadcast.get(RATE, np.ones(2)).tolist()
    return min(max(growth, 1.0), MAX_GROWTH), min(max(decay, MIN_DECAY), 1.0)


def _unwrap(task: Any) -> Any:
    while getattr(task, "task", task) is not task:
        task = task.task
    return task


def choose_adam_rate(num_values: int) -> float:
    """Return the first learning rate: about 3e-3 for a small MLP, 6e-5 for ResNet-18 and 2e-5 for BERT."""
    return min(MAX_ADAM_RATE, STEP_NORM / math.sqrt(max(1, num_values)))


def _choose_training(site: SiteRound, task: Any) -> LocalTraining:
    """Fill in what the plan leaves out. A rate or a momentum without an optimizer refers to SGD, as in any plan."""
    training = site.training
    if not hasattr(task, "optimizer"):  # not a task of PyTorch
        return training
    values = dict(training)
    is_open = not any(map(training.states, ("optimizer", "learning_rate", "momentum")))
    if is_open:
        values["optimizer"] = "adam"
    if values["optimizer"] != "sgd" and not training.states("learning_rate"):
        values["learning_rate"] = choose_adam_rate(site.received.layout.num_trainable)
    is_damped = is_open and task.optimizer is None and getattr(task, "train_function", None) is None
    return AutomaticTraining(**values, is_damped=is_damped, avoids_single_example=not training.states("batch_size"))


def _train_until_finite(site: SiteRound, start: Model, training: LocalTraining, factor: float) -> Model:
    """Train at a multiple of the learning rate, and again at lower ones if the loss overflows."""

    def train(retry: int) -> Model:
        rate = training.learning_rate * factor * RETRY_FACTOR**retry
        return site.train(start, training=training.model_copy(update={"learning_rate": rate}))

    for retry in range(NUM_RETRIES):
        try:
            return train(retry)
        except InvalidUpdate:
            continue
    return train(NUM_RETRIES)
