"""A foedus task as a Flower ClientApp."""

from __future__ import annotations

from collections.abc import Callable

from ...core.extras import explain_imports

with explain_imports():
    from flwr.app import ConfigRecord, Context, Message, MetricRecord, RecordDict
    from flwr.clientapp import ClientApp

from ...client_sdk.rounds.validation import validate_measurement, validate_result
from ...client_sdk.task import Task, TrainingJob, job_seed, train_model
from ...core import configuration
from ...errors import BudgetExhausted, PolicyRefused, TooFewExamples
from ...plan import ExamplePrivacy, LocalTraining
from .records import model_of, to_record

ONE_EPOCH = LocalTraining(epochs=1)
PRIVACY_STATE_KEY = "foedus-privacy"


def get_partition_id(context: Context) -> str:
    """The number of the node's partition, where it has one."""
    return str(context.node_config.get("partition-id", context.node_id))


def client_app(
    task: Task | Callable[[Context], Task],
    *,
    training: LocalTraining = ONE_EPOCH,
    privacy: ExamplePrivacy | None = None,
    rounds: int = 1,
    seed: int = 0,
    site: Callable[[Context], str] = get_partition_id,
) -> ClientApp:
    """A ClientApp that trains and evaluates the task, under this or any other strategy.

    Messages are as Flower's own strategies exchange them: ``arrays`` and ``config`` come, ``arrays`` and ``metrics``
    with ``num-examples`` go. FedProx's ``proximal-mu`` is heeded. With ``privacy`` training is by DP-SGD, no metric
    leaves, since none has noise, and a node takes part in ``rounds`` rounds of a run at the most. Over several runs
    nobody keeps account, as a site's ledger would.

    Args:
        task: what to train, or what makes it from the node's context, such as of ``node_config["partition-id"]``.
        training: how long, and with which optimizer.
        privacy: DP-SGD, or None.
        rounds: over how many rounds ``privacy.target_epsilon`` holds.
        seed: with round and site, what everything random derives from, but noise and samples that must be private.
        site: what a node is called.
    """
    app = ClientApp()

    def task_in(context: Context) -> Task:
        return task(context) if callable(task) else task

    @app.train()
    def train(message: Message, context: Context) -> Message:
        mine, arrays, config = task_in(context), message.content["arrays"], message.content.get("config", {})
        if privacy is not None:
            _spend_a_round(context, rounds)
        number, name = int(config.get("server-round", 1)), site(context)
        job = TrainingJob(
            run=str(context.run_id),
            round=number,
            site=name,
            training=_training(training, config),
            seed=job_seed(seed, number, name),
            privacy=privacy,
            rounds=rounds,
        )
        result = validate_result(train_model(mine, model_of(arrays, mine.layout()), job))
        metrics = MetricRecord({**result.metrics, "num-examples": result.num_examples})
        return Message(RecordDict({"arrays": to_record(result.model, arrays), "metrics": metrics}), reply_to=message)

    @app.evaluate()
    def evaluate(message: Message, context: Context) -> Message:
        if privacy is not None:
            raise PolicyRefused(
                "metrics have no noise, so that none leave", hint="start(…, evaluate_fn=…) measures too"
            )
        mine = task_in(context)
        measured = validate_measurement(mine.evaluate(model_of(message.content["arrays"], mine.layout())))
        if not measured.num_examples:  # Flower's own strategies divide by it
            raise TooFewExamples(f"task {mine.name!r} has no held-out examples here")
        metrics = MetricRecord({**measured.metrics, "num-examples": measured.num_examples})
        return Message(RecordDict({"metrics": metrics}), reply_to=message)

    return app


def _training(training: LocalTraining, config: ConfigRecord) -> LocalTraining:
    """The training with what the strategy says of it."""
    if "proximal-mu" not in config:
        return training
    values = training.model_dump() | {"proximal_mu": config["proximal-mu"]}
    return configuration.validate(LocalTraining, values, "the strategy's config")


def _spend_a_round(context: Context, rounds: int) -> None:
    """Count a round in what the node remembers of the run.

    Raises:
        BudgetExhausted: it has taken part in as many as were planned.
    """
    spent = int(context.state[PRIVACY_STATE_KEY]["rounds"]) if PRIVACY_STATE_KEY in context.state else 0
    if spent >= rounds:
        raise BudgetExhausted(
            f"this node has trained {spent} private rounds of run {context.run_id}, which is all that were planned",
            hint="plan more rounds from the start: client_app(…, rounds=…)",
        )
    context.state[PRIVACY_STATE_KEY] = ConfigRecord({"rounds": spent + 1})
