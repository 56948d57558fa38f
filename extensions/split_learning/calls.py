"""The calls into task code of both sides of split learning. They import PyTorch only when they are performed."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from pathlib import Path

from ...client_sdk.task import Task
from ...client_sdk.trainer.call import Call, Control, Interrupted
from ...client_sdk.trainer.encoding import update_blocks
from ...client_sdk.trainer.task_calls import JobSettings, StoredModel, Summary
from ...client_sdk.trainer.validation import validate_measurement
from ...client_sdk.training.frozen_source import guard_base
from ...core.files import atomic_write
from ...core.parameters import use_parameters
from ...plan import SplitLearning


@dataclass(frozen=True, slots=True)
class RunSiteJob(Call[Summary]):
    """Train or evaluate at a data site, with the worker behind the socket ``link``."""

    link: Path
    settings: SplitLearning
    job: JobSettings
    trains: bool
    layout_sha256: str
    cache: Path
    metric: str

    def perform(self, task: Task, control: Control) -> Summary:
        from .parts import require_splittable
        from .site_job import SiteJob
        from .socket_channel import connect

        with connect(self.link, control.check) as channel, use_parameters(self.job.training.parameters):
            job = SiteJob(require_splittable(task), self.settings, channel, self.layout_sha256, self.cache)
            if not self.trains:
                measured = validate_measurement(job.evaluate(control.check), (self.metric,))
                return Summary(measured.num_examples, dict(measured.metrics))
            done = job.train(self.job.to_job(control))
        return Summary(done.num_examples, {} if done.loss is None else {"loss": done.loss}, done.num_steps)


@dataclass(frozen=True, slots=True)
class ServeSiteJob(Call[Summary]):
    """Serve the site behind the socket ``link``. If it trains, write the update of the whole model to ``output``."""

    link: Path
    settings: SplitLearning
    job: JobSettings
    model: StoredModel
    output: Path | None

    def perform(self, task: Task, control: Control) -> Summary:
        from .parts import require_splittable
        from .socket_channel import connect
        from .worker_job import WorkerJob

        with (
            connect(self.link, control.check) as channel,
            use_parameters(self.job.training.parameters),
            guard_base(self.model.read(), task) as received,
        ):
            job = WorkerJob(require_splittable(task), self.settings, received, self.job.to_job(control), channel.send)
            while job.result is None:
                job.handle(channel.receive(job.max_bytes))
        if control.should_stop():
            raise Interrupted
        result, digest = job.result, hashlib.sha256()
        if self.output is not None:
            with atomic_write(self.output, mode=0o600, durable=False) as file:
                for block in update_blocks(received, result.model):
                    digest.update(block)
                    file.write(block)
        return Summary(result.num_examples, dict(result.metrics), result.num_steps, digest.hexdigest())
