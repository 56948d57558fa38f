"""A Flower server that runs FedAvg through SecAgg+, and has the sites evaluate the last model."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import Message
from flwr.common import GetPropertiesIns, ndarrays_to_parameters
from flwr.compat.common.recorddict_compat import getpropertiesins_to_recorddict
from flwr.server import LegacyContext, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.serverapp import ServerApp

app = ServerApp()


@app.main()
def main(grid: Any, context: Any) -> None:
    """Run the study once all nodes are connected, and write its times and accuracy."""
    settings = context.run_config
    nodes, rounds, counts = settings["nodes"], settings["rounds"], []

    def count_updates(results: list[Any]) -> dict[str, float]:
        counts.append(len(results))
        strategy.fraction_evaluate = float(len(counts) == rounds)
        return {}

    strategy = FedAvg(
        min_fit_clients=nodes,
        min_available_clients=nodes,
        accept_failures=False,
        initial_parameters=ndarrays_to_parameters([np.load(Path(settings["folder"]) / "initial.npy")]),
        fit_metrics_aggregation_fn=count_updates,
    )
    secagg = SecAggPlusWorkflow(nodes, reconstruction_threshold=nodes - 1, max_weight=settings["max-weight"])
    legacy = LegacyContext(context, ServerConfig(num_rounds=rounds), strategy)
    while len(list(grid.get_node_ids())) < nodes:
        time.sleep(0.1)
    if settings["warm-up"]:
        request = getpropertiesins_to_recorddict(GetPropertiesIns({}))
        grid.send_and_receive([Message(request, node, "get_properties") for node in grid.get_node_ids()])
    start, result = time.time(), {"ok": 0.0}
    try:
        DefaultWorkflow(secagg)(grid, legacy)
        _, error_rate = legacy.history.losses_distributed[-1]
        result = {"ok": sum(counts) // rounds, "start": start, "end": time.time(), "accuracy": 1 - error_rate}
    finally:
        Path(settings["out"]).write_text(json.dumps(result))
    time.sleep(1)  # Ray's processes end with this function, and the benchmark has yet to read their CPU time
