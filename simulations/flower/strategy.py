"""A Flower strategy backed by foedus aggregation rules and server optimizers."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from ...algorithms.tuning.run_structure import with_structure
from ...client_sdk.training.algorithm.structure import poll_structure
from ...core.extras import explain_imports

with explain_imports():
    from flwr.app import ArrayRecord, ConfigRecord, Message, MessageType, MetricRecord, RecordDict
    from flwr.serverapp import Grid
    from flwr.serverapp import strategy as flower

from ...aggregators.aggregator import Aggregator
from ...aggregators.registry import aggregator_for
from ...client_sdk.task import LocalResult, Task
from ...core.conflict import Conflict, raise_conflicts
from ...errors import ConfigError, FoedusError, RoundFailed, TooFewUpdates
from ...models.layout import Layout, Role
from ...plan import Plan
from ...planning.resolver import resolve
from ...server.api.inputs import PlanSource, load_plan
from ...server.model_update.optimizers import FedAvg, ServerOptimizer, build_optimizer
from ...server.rounds.pausing import find_cause
from ...server.rounds.sampling import median_metrics, weighted_mean
from ..engines import find_need_for_secure_aggregation
from ..inprocess.step import ModelUpdater
from ..notices import log_warnings
from .client import needs_foedus
from .records import add_broadcast, model_of, parse_metrics, parse_result, to_record

PLAIN = FedAvg()

log = logging.getLogger("flwr")


class FoedusStrategy(flower.FedAvg):
    """A Flower strategy that aggregates with a foedus rule and applies a foedus server optimizer.

    ::

        strategy = FoedusStrategy(aggregator=rule("multi-krum", f=1), optimizer=FedAdam(learning_rate=0.01))
        strategy.start(grid, arrays, num_rounds=30)

    Node sampling and evaluation work as in Flower's FedAvg, and arrays keep their names and dtypes. An invalid reply is
    logged and excluded. If aggregation fails, the previous model is kept. Metrics are means weighted by example count,
    except that a Byzantine-robust rule takes the median of the nodes' evaluation metrics.

    Args:
        aggregator: The aggregation rule, such as ``foedus.aggregators.rule("median")``.
        optimizer: A server optimizer from ``foedus.server.model_update.optimizers``.
        layout: The model layout, which separates trainable tensors from buffers, such as ``task.layout()`` or
            ``foedus.client_sdk.training.conversion.module_to_layout(module)``. By default all floats, including running
            statistics, are trainable, and integers are counters.
        reference_node: The id of the trusted node that the "fltrust" rule scores other updates against.
        name: A function from node id to site name. Updates are summed in name order.
        flower: Arguments of Flower's FedAvg, such as ``fraction_train``.

    Raises:
        ConfigError: ``reference_node`` is missing for a rule that needs it, or given for one that does not.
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
            verb = "needs" if reference_node is None else "does not take"
            raise ConfigError(f"aggregator {aggregator.name!r} {verb} a reference_node")
        self.aggregator = aggregator
        self.optimizer = optimizer
        self.layout = layout
        self.reference_node = reference_node
        self.name = name
        self.plan: Plan | None = None
        super().__init__(
            **{"train_metrics_aggr_fn": self._average_metrics, "evaluate_metrics_aggr_fn": self._aggregate_evaluations}
            | flower
        )

    @classmethod
    def from_plan(cls, plan: PlanSource, task: Task, num_nodes: int, **options: Any) -> FoedusStrategy:
        """Create a strategy with a plan's rule, server optimizer and automatic DP-SGD settings.

        Its attribute ``plan`` is the resolved plan, with the settings for ``client_app``. Sampling and evaluation
        follow ``options``, which go to the constructor. By default, each round waits for ``num_nodes`` nodes.
        Automatic settings observe the model's head on ``task``. If that has no data, the head must be declared last.

        Raises:
            ConfigError: Submission would refuse the plan, or it cannot run in Flower. A strategy has no secure
                aggregation, so the plan needs ``protection = "none"``.
        """
        layout = task.layout()
        if layout.num_columns:  # only a model knows whether it has its scale
            layout = task.initial(0).layout
        spec = resolve(load_plan(plan, task.name, {})[0], num_nodes, layout)
        raise_conflicts(list_unsupported(spec.plan, layout))
        if spec.plan.mode.hides_updates:
            raise ConfigError(
                "the plan has secure aggregation, which is the default, but a Flower strategy reads each node's update",
                hint='write protection = "none" in the plan, or run it on a foedus server',
            )
        log_warnings(spec.notices)
        if spec.plan.evaluation.protected:
            log.warning("this strategy skips masked and private evaluation, and reads each node's metrics")
        defaults: dict[str, Any] = {"min_train_nodes": num_nodes, "min_available_nodes": num_nodes}
        if spec.plan.example_privacy is not None:  # such nodes send no metrics
            defaults["fraction_evaluate"] = 0.0
        aggregator = aggregator_for(spec.plan.aggregator)
        optimizer = build_optimizer(spec.plan.server_optimizer)
        strategy = cls(aggregator=aggregator, optimizer=optimizer, layout=layout, **defaults | options)
        strategy.plan = with_structure(spec.plan, poll_structure(spec.plan, {"server": task}, spec.plan.name))
        return strategy

    def summary(self) -> None:
        """Log the rule, the optimizer and Flower's sampling settings."""
        log.info("\t├──> Aggregator: %s, server optimizer: %s", self.aggregator.name, self.optimizer)
        super().summary()

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Sample nodes like Flower's FedAvg, always including the reference node. Round 1 resets all state.

        Raises:
            ConfigError: Round 1 samples too few nodes for the rule, or the arrays are not a valid model.
            LayoutMismatch: The arrays do not match the layout.
        """
        messages = list(super().configure_train(server_round, arrays, config, grid))
        reference = self.reference_node
        if messages and reference is not None and all(m.metadata.dst_node_id != reference for m in messages):
            messages.append(Message(messages[0].content, dst_node_id=reference, message_type=MessageType.TRAIN))
        if server_round == 1:
            if messages:
                self._check_num_nodes(len(messages) - (reference is not None))
            self._updater = ModelUpdater(
                self.aggregator, self.optimizer, None if reference is None else self.name(reference), self.plan
            )
        self._algorithm = self.plan.algorithm if self.plan else None
        for message in messages:
            add_broadcast(message.content, self._algorithm, self._updater.broadcast)
        self._sent, self._model = arrays, model_of(arrays, self.layout)
        return messages

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Return the next model and the training metrics, or ``(None, None)`` if aggregation fails.

        Raises:
            RoundFailed: A foedus server would pause the run, to keep the rest of the privacy budgets.
        """
        results: dict[str, LocalResult] = {}
        contents: dict[str, RecordDict] = {}
        received = self._collect_replies(replies)
        for node, content in received.items():
            try:
                results[node] = parse_result(content, self._model, self.weighted_by_key, self._algorithm, server_round)
                contents[node] = content
            except FoedusError as error:
                log.warning("node %s is excluded from round %d: %s", node, server_round, error)
        try:
            step = self._updater.step(self._model, results, len(received) - len(results))
        except FoedusError as error:
            log.warning("round %d failed, keeping the previous model: %s", server_round, error)
            return None, None
        if self.plan is not None and (cause := find_cause(self.plan, step.notices)):
            raise RoundFailed(cause.text)
        log_warnings(step.notices)
        for node, reason in step.excluded.items():
            log.warning("node %s is excluded from round %d: %s", node, server_round, reason)
        counted = [content for node, content in contents.items() if node not in step.excluded]
        return to_record(step.model, self._sent), self.train_metrics_aggr_fn(counted, self.weighted_by_key)

    def aggregate_evaluate(self, server_round: int, replies: Iterable[Message]) -> MetricRecord | None:
        """Aggregate the nodes' evaluation metrics, or return None if there is no valid reply."""
        contents = []
        for node, content in self._collect_replies(replies).items():
            try:
                parse_metrics(content, self.weighted_by_key)
                contents.append(content)
            except FoedusError as error:
                log.warning("node %s is excluded from evaluation %d: %s", node, server_round, error)
        return self.evaluate_metrics_aggr_fn(contents, self.weighted_by_key) if contents else None

    def _check_num_nodes(self, num_nodes: int) -> None:
        try:
            self.aggregator.require(num_nodes)
        except TooFewUpdates as error:
            raise ConfigError(
                f"the first round samples {num_nodes} nodes, with min_train_nodes = {self.min_train_nodes}: {error}",
                hint="raise min_train_nodes to wait for more nodes, or lower f",
            ) from None

    def _collect_replies(self, replies: Iterable[Message]) -> dict[str, RecordDict]:
        """Return the content of each reply by node name. Error replies are logged and skipped."""
        received = {}
        for reply in replies:
            node = self.name(reply.metadata.src_node_id)
            if reply.has_error():
                log.warning("node %s has failed: %s", node, reply.error.reason)
            else:
                received[node] = reply.content
        return received

    def _average_metrics(self, contents: list[RecordDict], weighted_by: str) -> MetricRecord:
        max_examples = self.aggregator.max_examples or sys.maxsize
        return MetricRecord(weighted_mean([parse_metrics(content, weighted_by) for content in contents], max_examples))

    def _aggregate_evaluations(self, contents: list[RecordDict], weighted_by: str) -> MetricRecord:
        if self.aggregator.rule.f == 0:
            return self._average_metrics(contents, weighted_by)
        return MetricRecord(median_metrics([parse_metrics(content, weighted_by) for content in contents]))


def list_unsupported(plan: Plan, layout: Layout, *, has_fleet: bool = False) -> Iterator[Conflict]:
    """Yield a conflict for each setting that a run in Flower would ignore."""
    has_buffers = layout.of(Role.BUFFER) or layout.of(Role.COUNTER)
    secure = find_need_for_secure_aggregation(plan)
    settings = {
        "coordinator": (plan.coordinator != "synchronous", f'coordinator = "{plan.coordinator}"'),
        "fleet": (has_fleet, "[fleet]"),
        "central-dp": (plan.site_privacy, "central DP"),
        "secure-aggregation": (secure, f"secure aggregation that changes the result ({secure})"),
        "compression": (plan.compresses, "[compression]"),
        "split-learning": (plan.split, "split learning"),
        "optimizer-state": (plan.training.keep_optimizer_state, "training.keep_optimizer_state"),
        "local-buffers": (plan.aggregator.buffers == "local" and has_buffers, 'aggregator.buffers = "local"'),
        "algorithm": (needs_foedus(plan.algorithm), "an algorithm that keeps state at the sites or the server"),
    }
    for rule, (is_used, label) in settings.items():
        if is_used:
            yield Conflict(f"flower/{rule}", f"the Flower engine does not support {label}", "use --engine inproc")
