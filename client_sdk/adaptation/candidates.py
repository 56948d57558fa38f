"""Train the candidates for a site's own model, and cross-validate them."""

from __future__ import annotations

from dataclasses import replace

from ...models.modelfile import Model
from .calibration import recalibrate
from .recipe import MAX_TRIALS, Fit, Progress, Split, average_models, fine_tune, list_folds, refit, search
from .report import ALONE, FEDERATED, FINE_TUNED, RECALIBRATED
from .scores import Learner, Scores

NUM_SEARCHES = 3  # two for fine-tuning, and one for training alone


class Candidates:
    """The candidates of one site. ``fits`` has their models and scores on the first fold."""

    def __init__(
        self, learner: Learner, federated: Model, initial: Model, seed: int, progress: Progress, limit: int | None
    ) -> None:
        self._learner = learner
        self._federated = federated
        self._initial = initial
        self._seed = seed
        self._progress = progress
        self._split, *self._other_folds = list_folds(learner.list_people(held_out=False), seed)
        num_refits = 2 * (len(self._other_folds) + 1)
        self.min_trainings = NUM_SEARCHES + num_refits
        self._num_trials = MAX_TRIALS
        if limit is not None:
            self._num_trials = min(MAX_TRIALS, (limit - num_refits) // NUM_SEARCHES)
        self._num_trainings = NUM_SEARCHES * self._num_trials + num_refits
        self._num_started = 0
        self.fits = {FEDERATED: Fit(federated, learner.score(federated, self._split.validation))}

    def tune(self) -> None:
        """Add the other candidates to ``fits``, as far as the model and the limit on trainings allow."""
        learner, split, limit = self._learner, self._split, self._num_trials
        recalibrated = recalibrate(learner, self._federated, split.calibration)
        if recalibrated is not None:
            self.fits[RECALIBRATED] = Fit(recalibrated, learner.score(recalibrated, split.validation))
        if limit < 1:
            return
        start = recalibrated or self._federated
        self.fits[FINE_TUNED] = fine_tune(
            learner, start, self._initial, split, self._seed, self._track(2 * limit), limit
        )
        self.fits[ALONE] = search(learner, self._initial, split, self._seed, self._track(limit), limit)

    def cross_validate(self) -> dict[str, Scores]:
        """Return each candidate's scores on all folds, with the settings that were tuned on the first."""
        scores = {name: fit.scores for name, fit in self.fits.items()}
        for fold in self._other_folds:
            for name, model in self._repeat(fold).items():
                scores[name] = scores[name].join(self._learner.score(model or self._initial, fold.validation))
        return scores

    def fit_all_records(self) -> dict[str, Model]:
        """Return each candidate's model for the whole training set."""
        split = self._split
        whole = replace(split, fitting=split.everything, calibration=split.calibration + split.validation)
        return {name: model or self.fits[name].model for name, model in self._repeat(whole).items()}

    def _repeat(self, split: Split) -> dict[str, Model | None]:
        """Fit each candidate again without the split's validation records. One that fails has no model."""
        models: dict[str, Model | None] = {FEDERATED: self._federated}
        if RECALIBRATED in self.fits:
            models[RECALIBRATED] = recalibrate(self._learner, self._federated, split.calibration)
        if FINE_TUNED not in self.fits:
            return models
        start = models.get(RECALIBRATED) or self._federated
        tuned = self.fits[FINE_TUNED]
        if tuned.start is not self.fits.get(RECALIBRATED, self.fits[FEDERATED]).model:
            start = average_models(start, self._initial)
        for name, fit in ((FINE_TUNED, replace(tuned, start=start)), (ALONE, self.fits[ALONE])):
            models[name] = refit(self._learner, fit, split.fitting, self._seed, self._track(1))
        return models

    def _track(self, num_trainings: int) -> Progress:
        before = self._num_started
        self._num_started += num_trainings
        return lambda share: self._progress((before + share * num_trainings) / self._num_trainings)
