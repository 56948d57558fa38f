"""Build the candidates for a site's own model: by regression and, for weights that it cannot reach, by training."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from ...metrics.ranks import Integers
from ...models.modelfile import Model
from .averaging import average
from .calibration import recalibrate
from .choice import clearly_beats, count_wins, find_objection
from .likelihood import MIN_CASES
from .recipe import MAX_SCORED_PEOPLE, MAX_TRIALS, MIN_PEOPLE, NUM_GROUPS, Fit, Progress, Split, refit, search
from .report import ALONE, FEDERATED, FINE_TUNED, RECALIBRATED
from .scores import Learner, deal_groups

MAX_FITTED_PEOPLE = 20_000  # their features are held in memory
MIN_TRAININGS = 4
CLEAR_LEAD = 0.95  # the share of resamples that training alone must win, because it knows no other site's cases


@dataclass
class Candidates:
    """The models by name, the one to use, and how they were made."""

    models: dict[str, Model]
    chosen: str
    notes: list[str]


def build_candidates(
    learner: Learner,
    federated: Model,
    initial: Model,
    split: Split,
    examples: Integers,
    *,
    seed: int,
    progress: Progress,
    max_trainings: int | None,
) -> Candidates:
    """Fit the candidates to ``examples``, which are either all training examples or the split's part to fit."""
    person_N = learner.list_people(held_out=False)
    is_small = len(np.unique(person_N)) < MIN_PEOPLE
    network = None if is_small else learner.open_network(federated)

    def regress(examples: Integers) -> dict[str, Model]:
        if network is None:
            return {}
        [examples] = deal_groups(person_N, examples, 1, MAX_FITTED_PEOPLE)
        weight = len(np.unique(person_N[examples])) / len(examples)
        return average(network, federated, initial, examples, weight)

    def fit_without_validation() -> Model:
        if result.chosen == FINE_TUNED and len(examples) > len(split.fitting):
            return regress(split.fitting).get(FINE_TUNED, federated)
        return result.models[result.chosen]

    def check_choice(trained: Fit | None = None) -> Candidates:
        def is_validated() -> bool:
            models = trained.model if trained else fit_without_validation(), federated
            return clearly_beats(*(learner.score(one, split.validation) for one in models))

        groups = deal_groups(person_N, split.everything, NUM_GROUPS, MAX_FITTED_PEOPLE)
        own, other = (learner.score(one, groups) for one in (result.models[result.chosen], federated))
        if result.chosen != FEDERATED and (objection := find_objection(result.chosen, own, other, is_validated)):
            result.chosen = FEDERATED
            result.notes.append(f"The federation's model is kept, because {objection}.")
        return result

    result = Candidates({FEDERATED: federated}, FEDERATED, [])
    groups = deal_groups(person_N, examples, NUM_GROUPS, 2 * MAX_SCORED_PEOPLE)
    if recalibrated := None if is_small else recalibrate(learner, federated, groups):
        result.models[RECALIBRATED] = recalibrated
    result.models |= regress(examples)
    if network is not None and FINE_TUNED in result.models:
        result.chosen = FINE_TUNED
        result.notes.append(
            "The fine-tuned model averages the federation's model with a regression on this site's records."
        )
        if network.offset_O.any():
            offsets = ", ".join(f"{one:.3f}" for one in network.offset_O)
            result.notes.append(f"The loss's class weights shift the logits. To get risks, first subtract {offsets}.")
    elif ALONE in result.models:
        result.notes.append(f"No regression was used, because this site has fewer than {MIN_CASES} cases.")
    elif network is not None:
        result.notes.append("No regression fits both this site's records and the network, so none was used.")
    if result.chosen == FEDERATED and recalibrated:
        is_better = clearly_beats(learner.score(recalibrated, groups), learner.score(federated, groups))
        result.chosen = RECALIBRATED if is_better else FEDERATED
    if ALONE in result.models:
        result.notes.append("The model trained alone is this site's own regression, with a tuned penalty.")
        return check_choice()
    limit = MAX_TRIALS if max_trainings is None else max_trainings // 2 - 1
    if limit < 1:
        result.notes.append(f"No model was trained, because that takes at least {MIN_TRAININGS} trainings.")
        return check_choice()

    def track(step: int) -> Progress:
        return lambda share: progress((step + share) / 4)

    def finish(fit: Fit, step: int) -> Model:
        is_done = len(examples) == len(split.fitting)
        return fit.model if is_done else refit(learner, fit, examples, seed, track(step)) or fit.model

    if is_small or learner.lacks_labels(federated):
        result.models[ALONE] = finish(search(learner, initial, split, seed, track(0), limit), 1)
        reason = "that would change an output without labels here"
        if is_small:
            reason = f"this site has fewer than {MIN_PEOPLE} people to train on"
        result.notes.append(f"No layer was trained further, because {reason}.")
        return check_choice()
    start = result.models[result.chosen]
    unvalidated = fit_without_validation()
    before = learner.score(unvalidated, split.validation)
    tuned = search(learner, unvalidated, split, seed, track(0), limit)
    alone = search(learner, initial, split, seed, track(1), limit)
    # The best of several trials wins half of the resamples even if none is better.
    share = max(0.0, 2 * count_wins(tuned.scores, before) - 1)
    result.models[FINE_TUNED] = _interpolate(start, finish(replace(tuned, start=start), 2), share) if share else start
    result.models[ALONE] = finish(alone, 3)
    is_alone = min(count_wins(alone.scores, other) for other in (before, tuned.scores)) > CLEAR_LEAD
    result.chosen = ALONE if is_alone else FINE_TUNED if share else result.chosen
    result.notes.append(f"Further training of all trainable layers has a share of {share:.0%} in the fine-tuned model.")
    return check_choice(alone if is_alone else tuned if share else None)


def _interpolate(start: Model, end: Model, share: float) -> Model:
    trainable_D = start.trainable_D + np.float32(share) * (end.trainable_D - start.trainable_D)
    buffers_B = start.buffers_B + np.float32(share) * (end.buffers_B - start.buffers_B)
    return replace(end, trainable_D=trainable_D, buffers_B=buffers_B)
