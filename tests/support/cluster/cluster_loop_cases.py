"""Per-rank functions that train with the options of ``TorchTask``'s loop, as a cluster job does."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from cluster_checkpoint_cases import opened
from cluster_dp_sgd import build_rank_dp_sgd
from foedus.algorithms.interface.correction import Term
from foedus.client_sdk.config.cluster import ClusterSettings, ParallelLayout
from foedus.client_sdk.trainer.cluster.jobs.site_task import load_sample_batch
from foedus.client_sdk.trainer.cluster.loops.step import list_trainable
from foedus.client_sdk.trainer.cluster.loops.training import train
from foedus.client_sdk.trainer.cluster.mesh import make_mesh
from foedus.client_sdk.trainer.cluster.monitor.observe import Advice, NullObserver
from foedus.client_sdk.trainer.cluster.parallel.build import parallelize_model
from foedus.client_sdk.trainer.cluster.parallel.optimizers import add_optimizers, load_weights
from foedus.client_sdk.trainer.cluster.state.model_io import write_trained
from foedus.client_sdk.trainer.cluster.state.result_file import read_trained
from foedus.client_sdk.trainer.cluster.state.train_state import TrainState
from foedus.client_sdk.training.checkpoint import Progress
from foedus.errors import ConfigError
from foedus.models.modelfile import write_model
from foedus.plan import ExamplePrivacy
from torch.utils.data import DataLoader, Subset
from training_loop import Records, Signum, Stream, grouped_adamw, make_job, make_task, reference, update_error

CPU, BF16, FP16 = torch.device("cpu"), torch.bfloat16, torch.float16
LAYOUTS = {"dp": {"dp": 2}, "shard": {"dp": 2, "shard": True}, "tp": {"tp": 2}, "pp": {"pp": 2}}
IN_ORDER = [range(start, min(start + 16, 50)) for start in (0, 16, 32, 48, 0, 16)]
# The task's fields, the reference's arguments, and the tolerance.
FEATURES = {
    "groups": ({"optimizer": grouped_adamw}, {}, 1e-4),
    "python-state": ({"optimizer": Signum}, {}, 1e-4),
    "bf16-weights": ({"dtype": BF16}, {}, 2e-2),
    "fp16-weights": ({"dtype": FP16}, {"scale": 1024.0}, 3e-3),
    "fp16-autocast": ({"precision": "fp16"}, {"autocast": FP16, "scale": 1024.0}, 3e-3),
    "workers": ({"num_workers": 1}, {}, 1e-4),
    "stream": ({"train_data": Stream}, {"batches": IN_ORDER}, 1e-4),
    "loader": ({"train_data": lambda: DataLoader(Records(), 16)}, {"batches": IN_ORDER}, 1e-4),
}
PRIVATE_FEATURES = ("groups", "bf16-weights", "fp16-autocast", "workers")
JOB = make_job(batch_size=16, proximal_mu=0.5, max_gradient_norm=0.5)
PRIVATE_JOB = replace(JOB, privacy=ExamplePrivacy(noise_multiplier=1e-6, clip_norm=2.0))


class SavingStepThree:
    def __init__(self, checkpoints, state):
        self._checkpoints, self._state = checkpoints, state

    def due(self):
        return True

    def save(self, progress):
        if progress.num_steps == 3:
            self._checkpoints.save(self._state, progress)
            self._checkpoints.close()


class Rebalancing(NullObserver):
    def on_step_end(self, report):
        return Advice(speeds=(1.0, 3.0) if report.step % 2 else (3.0, 1.0), reason="test")


def run(task, received, job, layout, folder, observer=NullObserver()):  # noqa: B008
    """Train, or resume from step 3 if this ran before, and return the model that rank 0 writes."""
    private, settings = job.privacy is not None, ClusterSettings(precision=task.precision)
    data = task.training_batches(job, CPU, private=private)
    mesh, sample = make_mesh(ParallelLayout(**LAYOUTS[layout]), "cpu"), load_sample_batch(task, data, 4)
    model = parallelize_model(task, mesh, settings, None, CPU, sample, [1.0] * 5)
    model = add_optimizers(model, task, job.training, private=private)
    folder.mkdir(exist_ok=True)
    file = write_model(folder / "received", received) if dist.get_rank() == 0 else None
    shards = load_weights(model, received.layout, file)
    weights = [model.masters.of(one).detach().clone() for one in list_trainable(model)]
    terms = [Term(job.training.proximal_mu, weight, None) for weight in weights]
    method = build_rank_dp_sgd(model, task, data, job.seed, task.private_terms(job), 4) if private else None
    shared = {"loss_scale": model.loss_scale} if model.loss_scale else {}
    state = TrainState(parts=model.parts, optimizers=model.optimizers, masters=model.masters, shared=shared)
    checkpoints = opened(str(folder))
    start = checkpoints.restore(state) or Progress()
    assert start.num_steps == (3 if (folder / "trained").exists() else 0)
    saving = SavingStepThree(checkpoints, state)
    train(model, data, job, 4, start=start, terms=terms, method=method, saving=saving, observer=observer)
    write_trained(folder / "trained", shards, file)
    trained = read_trained(folder / "trained", received)
    return replace(trained, trainable_D=np.array(trained.trainable_D))


def compare(feature, layout, folder, *, private):
    """Return the error of the update against a plain loop, and that of a resumed job against it."""
    fields, arguments, _ = FEATURES[feature]
    task = make_task(**fields, tensor_parallel={"0": "colwise", "4": "rowwise"}, model=Body(fields.get("dtype")))
    if private:  # all 12 examples are drawn in every step
        task = replace(task, train_data=lambda: Subset(Records(), range(12)))
        arguments = arguments | {"batches": [range(12)] * 6, "clip": 2.0}
    job = PRIVATE_JOB if private else JOB
    received = replace(task.initial(0), trainable_D=make_task(model=Body()).initial(0).trainable_D)
    trained, resumed = (run(task, received, job, layout, folder) for _ in range(2))
    expected = reference(task, received, job, **arguments)
    return update_error(trained, expected, received), update_error(resumed, trained.trainable_D, received)


class Body:
    """Builds a model whose two layers can be sharded as a pair."""

    def __init__(self, dtype=None):
        self._dtype = dtype or torch.float32

    def __call__(self):
        nn = torch.nn
        return nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Identity(), nn.Identity(), nn.Linear(16, 3)).to(
            self._dtype
        )


def layout_facts(layout, folder):
    """Run every feature in one layout."""
    return {
        (feature, private): compare(feature, layout, Path(folder) / f"{feature}-{private}", private=private)
        for feature in FEATURES
        for private in ((False, True) if feature in PRIVATE_FEATURES and layout != "pp" else (False,))
    }


def loading_facts(folder):
    """Train random data with and without workers, and with a sampler that differs by rank."""
    folder, facts = Path(folder), {}
    noisy = make_task(dropout=0.3, train_data=lambda: Records(noise=0.1))
    received = noisy.initial(0)
    facts["by workers"] = [
        run(replace(noisy, num_workers=n), received, JOB, "dp", folder / f"{n}", Rebalancing()).trainable_D
        for n in (0, 2)
    ]
    by_rank = make_task(train_data=lambda: DataLoader(Records(), sampler=range(dist.get_rank(), 50, 2)))
    try:
        run(by_rank, received, JOB, "dp", folder / "by-rank")
    except ConfigError as error:
        facts["by rank"] = str(error)
    return facts
