"""A Flower client that trains with Opacus and uploads through SecAgg+.

A SuperNode starts a process for each message, so PyTorch and Opacus are imported only for the messages that need them.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
from flwr.client import NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp


class Site(NumPyClient):
    """A site whose model, data and noise are in a file that ``whole_study.py`` has written."""

    def __init__(self, context: Any) -> None:
        self.settings = context.run_config
        self.path = Path(self.settings["folder"]) / f"site{context.node_config['partition-id']}.pt"

    def load(self, parameters: Any) -> dict[str, Any]:
        """Return the site's file, with the parameters loaded into its model."""
        import torch

        site: dict[str, Any] = torch.load(self.path, weights_only=False)
        torch.nn.utils.vector_to_parameters(torch.tensor(parameters[0]).float(), site["model"].parameters())
        return site

    def get_properties(self, config: Any) -> dict[str, Any]:
        """Train once and discard the result, so that this process has done its imports."""
        self.fit([np.load(self.path.with_name("initial.npy"))], config)
        return {}

    def fit(self, parameters: Any, _config: Any) -> tuple[Any, int, dict[str, float]]:
        """Take a round's steps of DP-SGD on Poisson samples."""
        import torch
        from opacus import GradSampleModule
        from opacus.optimizers import DPOptimizer

        site = self.load(parameters)
        model, (features, labels) = GradSampleModule(site["model"]), site["train"]
        optimizer = DPOptimizer(
            torch.optim.SGD(model.parameters(), self.settings["learning-rate"]),
            noise_multiplier=site["noise"],
            max_grad_norm=self.settings["clip-norm"],
            expected_batch_size=round(site["rate"] * len(labels)),
        )
        for _ in range(self.settings["steps"]):
            batch = torch.rand(len(labels)) < site["rate"]
            torch.nn.functional.cross_entropy(model(features[batch]), labels[batch]).backward()
            optimizer.step()
            optimizer.zero_grad()
        return [torch.nn.utils.parameters_to_vector(model.parameters()).detach().numpy()], len(labels), {}

    def evaluate(self, parameters: Any, _config: Any) -> tuple[float, int, dict[str, float]]:
        """Return the exact error rate on the held-out examples."""
        site = self.load(parameters)
        features, labels = site["test"]
        return float((site["model"](features).argmax(1) != labels).float().mean()), len(labels), {}


def make_client(context: Any) -> Any:
    """Create the client for one message."""
    return Site(context).to_client()


app = ClientApp(client_fn=make_client, mods=[secaggplus_mod])
