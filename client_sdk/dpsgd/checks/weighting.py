"""Find the class weights of a loss on synthetic examples, and check whether they weight the whole loss.

The verdict holds for all examples of a round. If each batch had its own, one record could change the others' shares.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import product

import torch
from torch import Tensor

from ....core.parameters import current_parameters
from ....errors import CannotLearn
from ...config.data_rules import DataNotes
from ...training.loading import Batches
from ..loading.failures import collect_failures, log_locally
from ..loss.class_weights import DECLARE, MAKE_PUBLIC
from ..loss.losses import Losses
from ..loss.weight_rules import WeightRules, read_plan_weights
from ..runner import Runner
from .doubts import note_doubts
from .passes import Pass, open_passes, read_templates, trial_mode
from .synthetic import FILLS
from .weight_origins import WeightOrigins

log = logging.getLogger(__name__)

_ROUNDING = 1e-4
_MAX_SHOWN = 20  # weights on the approval page
_LARGE_SHARE = 0.8  # with larger shares, as of images with many pixels, both answers train alike

# The server sees these texts, so they quote no weight.
_NOT_PUBLIC = ("the loss has class weights that are not known to be public, so ε might not hold", MAKE_PUBLIC)
_NOT_REPLACEABLE = (
    "the plan's class_weights cannot replace those of the loss",
    f"give as many numbers as the loss has weights, and call one weighted loss, outside checkpoint(); or, {DECLARE}",
)
_BUFFER = (
    "the loss's class weights are not known to be public, and the initial model would publish them as a buffer",
    f"create the loss outside the model, or register its weights with persistent=False; then {MAKE_PUBLIC}",
)
_CONSTANT = (
    "the constant weight= of a binary or margin loss is not known to be public, so ε might not hold",
    DECLARE,
)
_OVERRIDDEN = (
    "the task declares its own class weights public, and they differ from the plan's class_weights",
    "remove class_weights from the plan, or public_class_weights=True from the task",
)
_PER_BATCH = (
    "the class weights of example_losses are computed from the batch, so ε would not hold",
    "use constants, as in torch.tensor([1.0, 19.0])",
)
_UNUSED = (
    "the plan has class_weights, but no loss function got weights in a trial",
    "pass weight= to cross_entropy or nll_loss, or pos_weight= to binary_cross_entropy_with_logits",
)
_NOT_WHOLE = (
    "the class weights may apply to only a part of the loss, so clipping either weakens them or biases the other part",
    "give the task clip_by_class=True to find the rare class, or clip_by_class=False to clip all examples alike",
)
_DECLARED = "The task declares that its class weights depend on no record. ε does not hold if they do."
_FROM_PLAN = "They are the plan's, which replace the task's own."
_BY_CLASS = "DP-SGD clips the examples of lighter classes to less, so that the class weights keep their effect."
_ALIKE = "DP-SGD clips all examples alike, which weakens the class weights. clip_by_class=True changes that."


@dataclass(slots=True)
class _Trial:
    """The behaviour of a loss on synthetic examples.

    Attributes:
        weights: The public class weights that it used.
        has_private: It also has weights that are not public.
        has_several: One example has several weighted losses.
        is_whole: Without its weighted terms, all examples have the same gradient. None if no values suit the task.
        is_main: The weighted terms give most of every example's gradient, and shares would make a difference.
        is_per_batch: The weights of a batch differ from those of an example in it.
        has_buffer: Undeclared class weights are a buffer of the model.
        has_constant: A loss whose weights the plan cannot replace has undeclared constant ones.
    """

    weights: list[Tensor] = field(default_factory=list)
    has_private: bool = False
    has_several: bool = False
    is_whole: bool | None = None
    is_main: bool = False
    is_per_batch: bool = False
    has_buffer: bool = False
    has_constant: bool = False


def require_usable_weights(runner: Runner, losses: Losses, data: Batches) -> None:
    """Raise CannotLearn unless the class weights are public, and warn of what is assumed. Collective."""
    trial = _run_trial(runner, losses, data)
    if refusal := _find_refusal(runner, losses.weights, trial):
        raise CannotLearn(refusal[0], hint=refusal[1])
    note_doubts(*(f"{cause} ({fix})" for cause, fix in _list_questions(losses.weights, trial)))


def describe_weights(runner: Runner, losses: Losses, data: Batches) -> DataNotes:
    """Return the class weights, their effect on clipping, and what is assumed. ``runner`` has the task's own model."""
    trial = _run_trial(runner, losses, data)
    if refusal := _find_refusal(runner, losses.weights, trial):
        return DataNotes(questions=(f"DP-SGD refuses this task, because {refusal[0]}: {refusal[1]}.",))
    questions = tuple(f"Under DP-SGD, {cause}: {fix}." for cause, fix in _list_questions(losses.weights, trial))
    if not trial.weights:
        return describe_declaration(is_public=losses.weights.is_public) + DataNotes(questions=questions)
    shown = " and ".join(dict.fromkeys(map(_format_weights, trial.weights)))
    origin = _DECLARED if losses.weights.is_public else _FROM_PLAN
    clipping = _BY_CLASS if _clips_by_class(losses.weights, trial) else _ALIKE
    return DataNotes((f"The loss has the class weights {shown}. {origin} {clipping}",), questions)


def describe_declaration(*, is_public: bool) -> DataNotes:
    """Return the task's declaration, for a loss whose weights cannot be shown."""
    return DataNotes((_DECLARED,) if is_public else ())


def expects_weights(rules: WeightRules) -> bool:
    """Return whether the task or the plan says that there are class weights."""
    return rules.is_public or bool(read_plan_weights())


def settle_clipping(runner: Runner, losses: Losses, data: Batches) -> Losses:
    """Return the losses with a decision on whether examples are clipped by class. Collective."""
    rules = losses.weights
    if rules.clips_by_class is not None:
        return losses
    key = repr(current_parameters())
    if expects_weights(rules) and runner.any(key not in rules.trials):  # the rehearsal ran in another process
        _run_trial(runner, losses, data)
    trial = rules.trials.get(key, _Trial())
    clips_by_class = _clips_by_class(rules, trial)
    if trial.weights and not trial.is_whole and not clips_by_class:
        log_locally(log, "dp_sgd_class_weights_partial", reason="the loss has unweighted terms", hint=_ALIKE)
    return replace(losses, weights=replace(rules, clips_by_class=clips_by_class))


def _find_refusal(runner: Runner, rules: WeightRules, trial: _Trial) -> tuple[str, str] | None:
    if trial.is_per_batch:
        return _PER_BATCH
    if rules.is_public:
        return _OVERRIDDEN if runner.any(_overrides_plan(trial.weights)) else None
    if runner.any(trial.has_buffer):
        return _BUFFER
    if runner.any(trial.has_constant):
        return _CONSTANT
    if not runner.any(trial.has_private or trial.has_several):
        return None
    return _NOT_REPLACEABLE if read_plan_weights() else _NOT_PUBLIC


def _overrides_plan(weights: list[Tensor]) -> bool:
    """Return whether no loss has the plan's weights, up to half precision. Only public weights may be compared."""
    if not weights or not read_plan_weights():
        return False
    pairs = ((own, WeightRules(is_public=False).select(own)) for own in weights)
    return not any(plan is not None and torch.allclose(own.to(plan), plan, rtol=0.01) for own, plan in pairs)


def _list_questions(rules: WeightRules, trial: _Trial) -> list[tuple[str, str]]:
    questions = []
    if read_plan_weights() and trial.is_whole is not None and not trial.weights:
        questions.append(_UNUSED)
    is_open = _is_undecided(rules, trial)
    if trial.weights and not trial.is_whole:
        is_open |= _clips_by_class(rules, trial)
    if is_open and rules.clips_by_class is None:
        questions.append(_NOT_WHOLE)
    return questions


def _clips_by_class(rules: WeightRules, trial: _Trial) -> bool:
    if rules.clips_by_class is not None:
        return rules.clips_by_class
    return bool(trial.weights and trial.is_whole) or _is_undecided(rules, trial)


def _is_undecided(rules: WeightRules, trial: _Trial) -> bool:
    """Return whether the weights apply to most of the loss but not all, or no synthetic values can tell."""
    if trial.is_whole is None:
        return bool(trial.weights) or expects_weights(rules)
    return trial.is_main and not trial.is_whole


def _format_weights(weight: Tensor) -> str:
    numbers = [f"{value:.4g}" for value in weight.flatten()[:_MAX_SHOWN].tolist()]
    if weight.numel() > _MAX_SHOWN:
        numbers.append("...")
    return f"[{', '.join(numbers)}]"


def _run_trial(runner: Runner, losses: Losses, data: Batches) -> _Trial:
    seen: list[Tensor | None] = []
    trial = _Trial()
    rules = replace(losses.weights, clips_by_class=True, seen=seen)
    pairs: list[tuple[Pass, Pass]] = []
    origins = WeightOrigins(runner.model)
    loads: list[partial[object]] = []
    with trial_mode(runner, data), collect_failures():
        passes = open_passes(runner, losses, data)

        def run(load: partial[object], size: int = 1, factor: float | None = None) -> tuple[Pass, list[Tensor]]:
            start = len(seen)
            passes.losses = origins.wrap(replace(losses, weights=replace(rules, factor=factor)))
            return passes.run(load, size), [one for one in seen[start:] if one is not None]

        for source in (one for template in read_templates(data, runner.any) for one in template.list_sources()):
            for fill, seed in product(FILLS, range(2)):
                load = partial(source.make_batch, fill, [seed])
                loads.append(load)
                full, alone = run(load)
                trial.has_several |= len(alone) > 1
                rest = full
                if runner.any(bool(alone)):
                    rest = run(load, factor=0.0)[0]
                if full.sketch is not None:
                    pairs.append((full, rest))
                if losses.example_losses is not None and runner.any(bool(alone)):
                    together = run(partial(source.make_batch, fill, range(4)), 4)[1]
                    trial.is_per_batch |= runner.any(_differ(alone, together))
            if pairs:
                break
        if runner.any(origins.has_weights):
            passes.losses = origins.wrap(replace(losses, weights=replace(rules, seen=[])), trace=True)
            for load in loads:
                passes.run(load)
    trial.has_buffer, trial.has_constant = origins.has_buffer, origins.has_constant
    trial.weights = [one for one in seen if one is not None]
    trial.has_private = len(trial.weights) < len(seen)
    sketches = [
        (full.sketch, rest.sketch) for full, rest in pairs if full.sketch is not None and rest.sketch is not None
    ]
    if len(sketches) > 1:
        # Shapes: N examples, S values of a sketch. A weight penalty adds the same gradient to every example.
        full_NS, rest_NS = (torch.stack(column).double() for column in zip(*sketches, strict=True))
        trial.is_whole = bool((rest_NS - rest_NS[0]).norm() <= _ROUNDING * rest_NS.norm())
        has_small_share = runner.any(any(full.share < _LARGE_SHARE for full, _ in pairs))
        trial.is_main = has_small_share and bool(((full_NS - rest_NS).norm(dim=1) > rest_NS.norm(dim=1)).all())
    rules.trials[repr(current_parameters())] = trial
    return trial


def _differ(alone: list[Tensor], together: list[Tensor]) -> bool:
    """Return whether the same calls had other weights. Weights with one row per example have another shape."""
    if [one.shape for one in alone] != [one.shape for one in together]:
        return False
    return not all(map(torch.equal, alone, together))
