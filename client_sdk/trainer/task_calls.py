"""The calls into task code that a job makes. Models travel as files, so the site process need not load them."""

from __future__ import annotations

import base64
import hashlib
from dataclasses import dataclass, field, fields, replace
from functools import partial
from pathlib import Path

import numpy as np

from ...algorithms.compression.uploads import UpdateCompressor
from ...algorithms.extras import encode_extras
from ...algorithms.scaling.histograms import NUM_BINS
from ...algorithms.scaling.measuring_round import HISTOGRAMS
from ...core.files import atomic_write, preallocate
from ...core.parameters import use_parameters
from ...errors import ConfigError
from ...metrics.layout import SentCounts
from ...models.frozen_base import FrozenBase, Manifest, locate_tensors
from ...models.modelfile import Model, ModelFile, parse_round_model, write_round_model
from ...models.site_state import NoSiteState, SiteState
from ...plan import AlgorithmPlan, Evaluation, ExamplePrivacy, LocalTraining
from ...privacy.events import PoissonSampledGaussian, event_to_json
from ...privacy.guarantee import Coverage
from ...protos.messages import Work
from ..data.held_out.overlap import keep_history
from ..storage.local_buffers import restore_local_buffers, save_local_buffers
from ..storage.state_store import StoredState
from ..task import JobOrigin, LocalResult, Task, TrainingJob, get_layout, get_privacy_unit, outline_evaluation
from ..tasks.placement import find_torch_task
from ..training.algorithm.broadcast import read_broadcast
from ..training.algorithm.runner import dp_sgd_parameters, train_model
from ..training.algorithm.shared_noise import compute_clipped_sum
from ..training.frozen_source import build_frozen, guard_base, remember_verified
from .call import Call, Control, Interrupted
from .encoding import encode_upload
from .evaluation import evaluate_task, find_own_code_obstacle, find_private_obstacle, require_per_example
from .validation import validate_result


@dataclass(frozen=True, slots=True, kw_only=True)
class JobSettings:
    """The fields of a ``TrainingJob`` other than its callbacks, clock and state."""

    run: str
    round: int
    site: str
    training: LocalTraining
    seed: int
    privacy: ExamplePrivacy | None
    rounds: int
    checkpoints: Path | None
    algorithm: AlgorithmPlan | None = None
    charged_rate: float | None = None
    charged_steps: int | None = None
    charged_events: tuple[PoissonSampledGaussian, ...] = ()
    has_checked_split: bool = False

    @staticmethod
    def from_job(job: TrainingJob) -> JobSettings:
        """Copy the settings of a job."""
        return JobSettings(**{key.name: getattr(job, key.name) for key in fields(JobSettings)})

    def to_job(self, control: Control, state: SiteState | None = None) -> TrainingJob:
        """Return the job that the task receives."""
        settings = {key.name: getattr(self, key.name) for key in fields(self)}
        return TrainingJob(
            **settings, report=control.report, should_stop=control.should_stop, state=state or NoSiteState()
        )


@dataclass(frozen=True, slots=True)
class LocalBuffers:
    """The place of the buffers that stay at the site (see ``storage.local_buffers``)."""

    folder: Path
    work: Work


@dataclass(frozen=True, slots=True)
class StoredModel:
    """A model file, and the local buffers that replace its own.

    If ``content`` is set, it is a round file in Base64, and ``path`` is the store of its base. ``broadcast`` is the
    file with the vectors that the algorithm's server half sent with the model.
    """

    path: Path
    buffers: LocalBuffers | None = None
    content: str | None = field(default=None, repr=False)
    broadcast: Path | None = None

    def read_base(self) -> FrozenBase | None:
        """Return the base that the model names, if any."""
        return ModelFile.open(self.path).base if self.content is None else self._read_file().base

    def read(self) -> Model:
        """Load the model into memory."""
        model = self._read_file()
        return restore_local_buffers(model, self.buffers.folder, self.buffers.work) if self.buffers else model

    def _read_file(self) -> Model:
        if self.content is None:
            return ModelFile.open(self.path).read()  # a copy: later damage to the file must not change the update
        return parse_round_model(base64.b64decode(self.content), self.path)


@dataclass(frozen=True, slots=True)
class Summary:
    """Validated counts and metrics. ``sha256`` is the digest of the update, if one was written."""

    num_examples: int
    metrics: dict[str, float]
    num_steps: int = 0
    sha256: str = ""
    counts: str = field(default="", repr=False)
    overlaps: bool = False
    privacy_json: str = ""
    omitted: dict[str, str] = field(default_factory=dict)
    extras: str = field(default="", repr=False)
    histograms: str = field(default="", repr=False)  # of the columns, as they are sent


@dataclass(frozen=True, slots=True)
class TrainUpdate(Call[Summary]):
    """Train from ``state``, and write the encoded update to ``output`` and the next state to ``state_output``."""

    activity = "training"

    model: StoredModel
    job: JobSettings
    metric: str
    output: Path
    buffers: LocalBuffers | None
    state: StoredState = field(default_factory=StoredState)
    state_output: Path | None = None
    compressor: UpdateCompressor | None = None
    dither: bool = False

    def perform(self, task: Task, control: Control) -> Summary:
        received, state = self.model.read(), self.state.open()
        broadcast = read_broadcast(self.model.broadcast, self.job.algorithm, received.layout)
        result = _train(task, received, replace(self.job.to_job(control, state), broadcast=broadcast), self.metric)
        if self.buffers is not None:
            save_local_buffers(result.model, self.buffers.folder, self.buffers.work)
        digest = hashlib.sha256()
        with atomic_write(self.output, mode=0o600, durable=False) as file:  # the outbox detects a damaged file
            if self.compressor is None:
                preallocate(file, received.layout.update_bytes - received.scale.nbytes)
            for block in encode_upload(received, result, self.compressor, state, self.job.seed, dither=self.dither):
                digest.update(block)
                file.write(block)
        if self.state_output is not None:
            self.state.save_next(state, self.state_output)
        return replace(_summarise(result), sha256=digest.hexdigest())


@dataclass(frozen=True, slots=True)
class TrainModel(Call[Summary]):
    """Train, and write the trained model to ``output``."""

    activity = "training"

    model: StoredModel
    job: JobSettings
    metric: str
    output: Path

    def perform(self, task: Task, control: Control) -> Summary:
        received = self.model.read()
        broadcast = read_broadcast(self.model.broadcast, self.job.algorithm, received.layout)
        result = _train(task, received, replace(self.job.to_job(control), broadcast=broadcast), self.metric)
        received.layout.require(result.model.layout, "the trained model")
        write_round_model(self.output, replace(result.model, frozen=received.frozen), durable=False)
        return replace(_summarise(result), extras=encode_extras(result.extras))


@dataclass(frozen=True, slots=True)
class Evaluate(Call[Summary]):
    """Evaluate a model, as ``evaluate_task`` does. ``history`` is the file with the run's ``SplitHistory``."""

    activity = "evaluating"

    model: StoredModel
    evaluation: Evaluation
    rounds: int
    training: LocalTraining
    state: StoredState = field(default_factory=StoredState)
    algorithm: AlgorithmPlan | None = None
    dp_sgd: bool = False
    history: Path | None = None
    origin: JobOrigin | None = None
    is_default: bool = False
    is_final: bool = False
    sends_counts: SentCounts = "all"

    def perform(self, task: Task, control: Control) -> Summary:
        parameters, state = self.training.parameters, self.state.open()
        with guard_base(self.model.read(), task) as model, keep_history(self.history) as history:
            result = evaluate_task(
                task,
                model,
                self.evaluation,
                self.rounds,
                control.check,
                parameters,
                self.algorithm,
                state,
                dp_sgd=self.dp_sgd,
                history=history,
                origin=self.origin,
                is_default=self.is_default,
                is_final=self.is_final,
                sends_counts=self.sends_counts,
            )
        return Summary(
            result.num_examples,
            dict(result.metrics),
            counts=result.counts,
            overlaps=result.overlaps,
            privacy_json=result.privacy_json,
            omitted=dict(result.omitted),
        )


@dataclass(frozen=True, slots=True)
class EvaluationSupport:
    """Whether a task has any held-out set, why it cannot evaluate privately (with the fix), and its privacy unit."""

    has_held_out: bool
    obstacle: str
    unit: Coverage


@dataclass(frozen=True, slots=True)
class DescribeEvaluation(Call[EvaluationSupport]):
    """Describe a task's evaluation under a plan's settings. It reads no record, unless ``probe`` is set."""

    training: LocalTraining
    evaluation: Evaluation
    probe: bool = False

    def perform(self, task: Task, _control: Control) -> EvaluationSupport:
        with use_parameters(self.training.parameters):
            outline = outline_evaluation(task)
            obstacle = find_private_obstacle(task, self.evaluation, probe=self.probe)
            return EvaluationSupport(outline.has_held_out, obstacle, outline.unit or get_privacy_unit(task))


@dataclass(frozen=True, slots=True)
class ListMissingTensors(Call[list[str]]):
    """Return the tensors of a base that are not in its store and that the task does not build.

    With ``keep``, those that it does build are written to the store.
    """

    store: Path
    base: str
    training: LocalTraining
    keep: bool

    def perform(self, task: Task, control: Control) -> list[str]:
        with use_parameters(self.training.parameters):
            built = build_frozen(task)
        missing, sources = [], locate_tensors(built)
        with remember_verified(FrozenBase(Manifest.read(self.store, self.base), self.store)) as base:
            for name in base.list_missing():
                control.check()
                if name not in built or not base.verify(name, sources.get(name), partial(built.__getitem__, name)):
                    missing.append(name)
                elif self.keep:
                    with atomic_write(self.store / base.digests[name]) as file:
                        file.write(built[name])
        return missing


@dataclass(frozen=True, slots=True)
class PlanDpSgd(Call[tuple[list[str], Coverage]]):
    """Return the privacy events of a job with DP-SGD, each as JSON, and their privacy unit."""

    activity = "rehearsing DP-SGD"

    job: JobSettings

    def perform(self, task: Task, control: Control) -> tuple[list[str], Coverage]:
        parameters = dp_sgd_parameters(task, self.job.to_job(control))
        if parameters and (obstacle := find_own_code_obstacle(task, "train_privately")):
            raise ConfigError(obstacle)
        events = [event_to_json(event) for event in parameters.events] if parameters else []
        return events, getattr(parameters, "unit", "example")  # a task may return an object of its own


@dataclass(frozen=True, slots=True)
class ListDoubts(Call[tuple[str, ...]]):
    """Return the warnings of a run's rehearsal, which takes place now unless it already has."""

    activity = "rehearsing DP-SGD"

    job: JobSettings

    def perform(self, task: Task, control: Control) -> tuple[str, ...]:
        torch_task = find_torch_task(task)
        if torch_task is None:
            return ()
        job = self.job.to_job(control)
        if torch_task.rehearsals.get_warnings(job) is None:
            dp_sgd_parameters(task, job)
        return torch_task.list_doubts(job)


@dataclass(frozen=True, slots=True)
class RequirePerExample(Call[Coverage]):
    """Return the privacy unit of the task's private evaluation; raise ``ConfigError`` if it supports none."""

    training: LocalTraining

    def perform(self, task: Task, _control: Control) -> Coverage:
        with use_parameters(self.training.parameters):  # they may select the data
            require_per_example(task)
            return get_privacy_unit(task)


@dataclass(frozen=True, slots=True)
class FingerprintSample(Call[str]):
    """Return a cheap digest that changes with the task's data, or "" if the task offers none."""

    training: LocalTraining

    def perform(self, task: Task, _control: Control) -> str:
        get_layout(task, self.training)  # as in training, the model function is the first that may draw a split
        with use_parameters(self.training.parameters):
            return str(task.fingerprint_sample()) if hasattr(task, "fingerprint_sample") else ""


def _summarise(result: LocalResult) -> Summary:
    size = result.model.layout.num_columns * NUM_BINS * result.model.layout.needs_scale  # those of ``Standardize``
    histograms = encode_extras(
        {name: one[-size:] for name, one in result.extras.items() if name == HISTOGRAMS and size}
    )
    return Summary(result.num_examples, dict(result.metrics), result.num_steps, histograms=histograms)


def _train(task: Task, received: Model, job: TrainingJob, metric: str) -> LocalResult:
    with guard_base(received, task) as model:
        result = train_model(task, model, job)
        if job.should_stop():  # the result may be partial
            raise Interrupted
    return validate_result(result, (metric,))


@dataclass(frozen=True, slots=True)
class SumTerms:
    """The numbers of one part of a ``ClippedSum``."""

    clip_norm: float
    noise_multiplier: float
    batch_size: float
    num_examples: int


@dataclass(frozen=True, slots=True)
class SumGradients(Call[list[SumTerms]]):
    """Take a step with shared noise, and write the parts of its clipped sum to ``output`` as consecutive arrays."""

    activity = "training"

    model: StoredModel
    job: JobSettings
    output: Path

    def perform(self, task: Task, control: Control) -> list[SumTerms]:
        received, job = self.model.read(), self.job.to_job(replace(control, report=lambda _: control.check()))
        job = replace(job, broadcast=read_broadcast(self.model.broadcast, job.algorithm, received.layout))
        with guard_base(received, task) as model:
            parts = compute_clipped_sum(task, model, job).parts
        if job.should_stop():  # the sum may be partial
            raise Interrupted
        with atomic_write(self.output, mode=0o600, durable=False) as file:
            for part in parts:
                np.save(file, part.sum_D, allow_pickle=False)
        return [SumTerms(part.clip_norm, part.noise_multiplier, part.batch_size, part.num_examples) for part in parts]
