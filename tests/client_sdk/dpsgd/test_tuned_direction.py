"""With shared noise the server takes the tuned step that a site takes with local noise."""

import numpy as np
import torch
from foedus.algorithms.tuning.algorithm import SETTINGS, read_tuning
from foedus.algorithms.tuning.direction import precondition
from foedus.client_sdk.dpsgd.tuning.step import RoundTuning
from foedus.client_sdk.task import DpSgdParameters, TrainingJob
from foedus.client_sdk.training.conversion import module_to_layout
from foedus.models.structure import find_structure
from foedus.plan import ExamplePrivacy, LocalTraining
from torch import nn


def test_the_server_and_a_site_take_the_same_step():
    module, rng = nn.Sequential(nn.Linear(5, 4), nn.LayerNorm(4), nn.Linear(4, 3)), np.random.default_rng(0)
    layout, privacy = module_to_layout(module), ExamplePrivacy(target_epsilon=1, tune="auto", clip_norm=2.0)
    broadcast = {SETTINGS: rng.uniform(0.5, 3, 2 * 3 + 5 + 4).astype(np.float32)}
    training = LocalTraining(steps=1)
    job = TrainingJob(run="", round=2, site="", training=training, seed=0, privacy=privacy, broadcast=broadcast)
    mean_D, parameters = rng.normal(size=layout.num_trainable), dict(module.named_parameters())
    parts = torch.tensor(2.0 * mean_D, dtype=torch.float32).split([one.numel() for one in parameters.values()])
    for parameter, part in zip(parameters.values(), parts, strict=True):
        parameter.grad = part.view_as(parameter)
    site = RoundTuning(DpSgdParameters(privacy, 100, 10, 1, 1.0), layout, job)
    site.centre(module)
    site.rescale(parameters)
    local_D = site.job.training.learning_rate * torch.cat([one.grad.flatten() for one in parameters.values()]).numpy()
    shared_D = precondition(layout, read_tuning(find_structure(layout), broadcast), mean_D)
    np.testing.assert_allclose(shared_D, local_D, rtol=1e-4, atol=1e-5)
