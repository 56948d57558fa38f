"""Check on synthetic examples that class weights are public, and whether they weight the whole loss.

The verdict holds for all examples of a round. If each batch had its own, one record could change the others' shares.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from functools import partial
from itertools import product

import torch
from torch import Tensor

from ....core.parameters import current_parameters
from ....errors import CannotLearn
from ...data_rules import DataNotes, get_data_rules
from ...training.loading import Batches
from ..failures import collect_failures, log_locally
from ..losses import Losses
from .passes import Pass, open_passes, read_templates, trial_mode
from .probe import Runner
from .synthetic import FILLS

log = logging.getLogger(__name__)

_ROUNDING = 1e-4
_LARGE_SHARE = 0.8  # with larger shares, as of images with many pixels, both answers train alike

# The server sees these texts, so they quote no weight.
_NOT_PUBLIC = (
    "the class weights of the loss may be counted from the site's labels, and then ε would not hold",
    "write them as numbers, as in torch.tensor([1.0, 19.0]); if they depend on no record, give the task "
    "public_class_weights=True",
)
_PER_BATCH = (
    "the class weights of example_losses are computed from the batch, so ε would not hold",
    "write them as numbers, as in torch.tensor([1.0, 19.0])",
)
_NOT_WHOLE = (
    "the class weights may apply to only a part of the loss, so clipping either weakens them or biases the other part",
    "give the task clip_by_class=True to find the rare class, or clip_by_class=False to clip all examples alike",
)
_BY_CLASS = "DP-SGD clips the examples of lighter classes to less, so that the class weights keep their effect."
_ALIKE = "DP-SGD clips all examples alike, which weakens the class weights. clip_by_class=True changes that."


@dataclass(slots=True)
class _Trial:
    """The behaviour of a loss on synthetic examples.

    Attributes:
        weights: The class weights that it used.
        is_whole: Without its weighted terms, all examples have the same gradient. None if no values suit the task.
        is_main: The weighted terms give most of every example's gradient, and shares would make a difference.
        is_per_batch: The weights of a batch differ from those of an example in it.
    """

    weights: list[Tensor]
    is_whole: bool | None = None
    is_main: bool = False
    is_per_batch: bool = False


def require_usable_weights(runner: Runner, losses: Losses, data: Batches) -> None:
    """Raise CannotLearn if the task has to answer a question about its class weights. Collective."""
    trial = _run_trial(runner, losses, data)
    questions = _list_questions(runner, losses, trial, tolerates_doubt=get_data_rules().tolerates_doubt)
    if questions:
        raise CannotLearn(questions[0][0], hint=questions[0][1])


def describe_weights(runner: Runner, losses: Losses, data: Batches) -> DataNotes:
    """Return what DP-SGD does with the class weights, or the open questions. ``runner`` has the task's own model."""
    trial = _run_trial(runner, losses, data)
    questions = _list_questions(runner, losses, trial, tolerates_doubt=False)
    clips_by_class = losses.weights.clips_by_class
    if clips_by_class is None:
        clips_by_class = trial.is_whole
        if trial.weights and not trial.is_whole and get_data_rules().keeps_guesses and _NOT_WHOLE not in questions:
            questions.append(_NOT_WHOLE)
    if questions or not trial.weights:
        return DataNotes(questions=tuple(f"Under DP-SGD, {cause}: {fix}." for cause, fix in questions))
    return DataNotes(facts=(_BY_CLASS if clips_by_class else _ALIKE,))


def settle_clipping(runner: Runner, losses: Losses, data: Batches) -> Losses:
    """Return the losses with a decision on whether examples are clipped by class. Collective."""
    rules = losses.weights
    if rules.clips_by_class is not None:
        return losses
    clips_by_class = get_data_rules().keeps_guesses
    if not clips_by_class and (rules.is_public or rules.written.values):
        key = repr(current_parameters())
        if runner.any(key not in rules.trials):  # the rehearsal ran in another process
            _run_trial(runner, losses, data)
        trial = rules.trials[key]
        is_public = rules.is_public or all(map(rules.is_written, trial.weights))  # a task of 0.3.0 runs with others
        clips_by_class = bool(is_public and trial.weights and trial.is_whole)
        if trial.weights and not trial.is_whole:
            log_locally(log, "dp_sgd_class_weights_partial", reason="the loss has unweighted terms", hint=_ALIKE)
    return replace(losses, weights=replace(rules, clips_by_class=clips_by_class))


def _list_questions(runner: Runner, losses: Losses, trial: _Trial, *, tolerates_doubt: bool) -> list[tuple[str, str]]:
    rules = losses.weights
    if trial.is_per_batch:
        return [_PER_BATCH]
    is_untried = trial.is_whole is None and not trial.weights  # only the source can tell
    if tolerates_doubt:
        is_doubtful = not all(map(replace(rules, model=runner.model).allows, trial.weights))
        is_doubtful |= is_untried and rules.written.counts
    else:
        is_doubtful = not all(map(rules.is_written, trial.weights))
        is_doubtful |= is_untried and rules.written.has_others
    questions = []
    if runner.any(is_doubtful) and not rules.is_public:
        questions.append(_NOT_PUBLIC)
    is_undecided = trial.is_main and not trial.is_whole
    if trial.is_whole is None:
        is_undecided = bool(trial.weights or rules.written.values or rules.is_public)
    if is_undecided and rules.clips_by_class is None and not tolerates_doubt:
        questions.append(_NOT_WHOLE)
    return questions


def _run_trial(runner: Runner, losses: Losses, data: Batches) -> _Trial:
    seen: list[Tensor] = []
    trial = _Trial(seen)
    rules = replace(losses.weights, is_public=True, clips_by_class=True, seen=seen)
    pairs: list[tuple[Pass, Pass]] = []
    with trial_mode(runner, data), collect_failures():
        passes = open_passes(runner, losses, data)

        def run(load: partial[object], size: int = 1, factor: float | None = None) -> tuple[Pass, list[Tensor]]:
            start = len(seen)
            passes.losses = replace(losses, weights=replace(rules, factor=factor))
            return passes.run(load, size), seen[start:]

        for source in (one for template in read_templates(data, runner.any) for one in template.list_sources()):
            for fill, seed in product(FILLS, range(2)):
                load = partial(source.make_batch, fill, [seed])
                full, alone = run(load)
                rest = full
                if runner.any(bool(alone)):
                    rest = run(load, factor=0.0)[0]
                if full.sketch is not None:
                    pairs.append((full, rest))
                if losses.example_losses is not None and runner.any(not all(map(rules.is_written, alone))):
                    together = run(partial(source.make_batch, fill, range(4)), 4)[1]
                    trial.is_per_batch |= runner.any(_differ(alone, together))
            if pairs:
                break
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
