"""Every rule and server optimizer of foedus as a Flower strategy."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterable
from typing import Any

from ...core.extras import explain_imports

with explain_imports():
    from flwr.app import ArrayRecord, ConfigRecord, Message, MessageType, MetricRecord, RecordDict
    from flwr.serverapp import Grid
    from flwr.serverapp import strategy as flower

from ...aggregators.aggregator import Aggregator
from ...client_sdk.task import LocalResult
from ...errors import ConfigError, FoedusError, TooFewUpdates
from ...layout import Layout
from ...server.optimizers import FedAvg, ServerOptimizer
from ...server.rounds.sampling import median_metrics, weighted_mean
from ..inprocess.step import ModelUpdater
from .records import model_of, parse_metrics, parse_result, to_record

PLAIN = FedAvg()

log = logging.getLogger("flwr")


class FoedusStrategy(flower.FedAvg):
    """Combines the nodes' models by a foedus rule, and moves the model by a foedus server optimizer.

    ::

        strategy = FoedusStrategy(aggregator=rule("multi-krum", f=1), optimizer=FedAdam(learning_rate=0.01))
        strategy.start(grid, arrays, num_rounds=30)

    Nodes are chosen, asked and measured as by Flower's FedAvg, and the arrays keep their names and dtypes. What is
    wrong with one reply is logged, and the reply left out; a round of which no model comes leaves the last one.
    Metrics are means over examples of whatever nodes report, or of evaluations medians over the nodes, if the rule
    withstands liars.

    Args:
        aggregator: such as ``foedus.aggregators.rule("median")``.
        optimizer: one of ``foedus.server.optimizers``.
        layout: which tensors are trainable, which buffers; such as ``task.layout()``, or of a torch module
            ``foedus.client_sdk.training.conversion.module_to_layout(module)``. None: floats are trainable,
            running means
            too, and integers counters.
        reference_node: the id of the node by whose update the rule "fltrust" measures the others.
        name: what the node with an id is called; in the order of names updates are summed.
        flower: what Flower's FedAvg takes, such as ``fraction_train``.

    Raises:
        ConfigError: the rule needs a reference and has none, or has no use for one.
    """

    def __init__(
        self,
        *,
        aggregator: Aggregator,
        optimizer: ServerOptimizer = PLAIN,
        layout: Layout | None = None,
        reference_node: int | None = None,
        name: Callable[[int], str] = str,
        **flower: Any,
    ) -> None:
        if (aggregator.rule.reference == "required") != (reference_node is not None):
            verb = "needs" if reference_node is None else "has no use for"
            raise ConfigError(f"aggregator {aggregator.name!r} {verb} a reference_node")
        self.aggregator = aggregator
        self.optimizer = optimizer
        self.layout = layout
        self.reference_node = reference_node
        self.name = name
        super().__init__(
            **{"train_metrics_aggr_fn": self._means, "evaluate_metrics_aggr_fn": self._evaluations} | flower
        )

    def summary(self) -> None:
        """Log the rule, the optimizer, and what Flower says of its sampling."""
        log.info("\t├──> Aggregator: %s, server optimizer: %s", self.aggregator.name, self.optimizer)
        super().summary()

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """As Flower's FedAvg; the reference node is always asked. The first round begins everything anew.

        Raises:
            ConfigError: the first round asks fewer nodes than the rule's theorem covers, or the arrays are no model.
            LayoutMismatch: they are none of the layout.
        """
        messages = list(super().configure_train(server_round, arrays, config, grid))
        reference = self.reference_node
        if messages and reference is not None and all(m.metadata.dst_node_id != reference for m in messages):
            messages.append(Message(messages[0].content, dst_node_id=reference, message_type=MessageType.TRAIN))
        if server_round == 1:
            if messages:
                self._require(len(messages) - (reference is not None))
            self._rounds = ModelUpdater(
                self.aggregator, self.optimizer, None if reference is None else self.name(reference)
            )
        self._sent, self._model = arrays, model_of(arrays, self.layout)
        return messages

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Make the next model; None where none came of the round."""
        results: dict[str, LocalResult] = {}
        contents: dict[str, RecordDict] = {}
        answered = self._answered(replies)
        for node, content in answered.items():
            try:
                results[node] = parse_result(content, self._model, self.weighted_by_key)
                contents[node] = content
            except FoedusError as error:
                log.warning("node %s is left out of round %d: %s", node, server_round, error)
        try:
            made = self._rounds.step(self._model, results, len(answered) - len(results))
        except FoedusError as error:
            log.warning("round %d has made no model, the last one stands: %s", server_round, error)
            return None, None
        for node, reason in made.left_out.items():
            log.warning("node %s is left out of round %d: %s", node, server_round, reason)
        counted = [content for node, content in contents.items() if node not in made.left_out]
        return to_record(made.model, self._sent), self.train_metrics_aggr_fn(counted, self.weighted_by_key)

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> MetricRecord | None:
        """What the nodes have measured, as one; None if that is nothing."""
        contents = []
        for node, content in self._answered(replies).items():
            try:
                parse_metrics(content, self.weighted_by_key)
                contents.append(content)
            except FoedusError as error:
                log.warning("node %s is left out of evaluation %d: %s", node, server_round, error)
        return self.evaluate_metrics_aggr_fn(contents, self.weighted_by_key) if contents else None

    def _require(self, num_nodes: int) -> None:
        try:
            self.aggregator.require(num_nodes)
        except TooFewUpdates as error:
            raise ConfigError(
                f"the first round asks {num_nodes} nodes, with min_train_nodes = {self.min_train_nodes}: {error}",
                hint="raise min_train_nodes, so that as many are waited for, or lower f",
            ) from None

    def _answered(self, replies: Iterable[Message]) -> dict[str, RecordDict]:
        """The content of each node's reply, without those that report an error."""
        answered = {}
        for reply in replies:
            node = self.name(reply.metadata.src_node_id)
            if reply.has_error():
                log.warning("node %s has failed: %s", node, reply.error.reason)
            else:
                answered[node] = reply.content
        return answered

    def _means(self, contents: list[RecordDict], weighted_by: str) -> MetricRecord:
        most = self.aggregator.max_examples or sys.maxsize
        return MetricRecord(weighted_mean([parse_metrics(content, weighted_by) for content in contents], most))

    def _evaluations(self, contents: list[RecordDict], weighted_by: str) -> MetricRecord:
        if self.aggregator.rule.f == 0:
            return self._means(contents, weighted_by)
        return MetricRecord(median_metrics([parse_metrics(content, weighted_by) for content in contents]))
