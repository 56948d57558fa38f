"""An in-process Flower Grid that needs neither Ray nor a server."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from flwr.app import Context, Error, Message, RecordDict
from flwr.clientapp import ClientApp
from flwr.common.constant import ErrorCode
from flwr.serverapp import Grid
from flwr.supercore.run import Run
from flwr.supercore.task_identity import TaskIdentity

FIRST_NODE = 1000

# Flower's runtime sets these in every process that it starts, and Message() reads them.
TaskIdentity.run_id = TaskIdentity.node_id = TaskIdentity.task_id = 1


def deliver_unchanged(_node: int, reply: Message) -> Message:
    """Return the reply unchanged."""
    return reply


class InProcessGrid(Grid):
    """A grid of ``num_nodes`` nodes that run ``app``. ``spoil(index, reply)`` can corrupt or drop a reply."""

    def __init__(
        self, app: ClientApp, num_nodes: int, spoil: Callable[[int, Message], Message | None] = deliver_unchanged
    ) -> None:
        self.app = app
        self.spoil = spoil
        self.errors: list[str] = []
        self.contexts = {
            FIRST_NODE + index: Context(
                run_id=1,
                node_id=FIRST_NODE + index,
                node_config={"partition-id": index, "num-partitions": num_nodes},
                state=RecordDict(),
                run_config={},
            )
            for index in range(num_nodes)
        }

    def set_run(self, run: Run) -> None:
        """Ignore the run, which this grid does not use."""

    @property
    def run(self) -> Run:
        """An empty placeholder run."""
        return Run.create_empty(run_id=1)

    def create_message(
        self, content: RecordDict, message_type: str, dst_node_id: int, group_id: str, ttl: float | None = None
    ) -> Message:
        """Create a message for a node."""
        return Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id)

    def get_node_ids(self) -> Iterable[int]:
        """Return the ids of all nodes."""
        return list(self.contexts)

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Raise ``NotImplementedError``: strategies only use ``send_and_receive``."""
        raise NotImplementedError

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        """Raise ``NotImplementedError``: strategies only use ``send_and_receive``."""
        raise NotImplementedError

    def send_and_receive(
        self,
        messages: Iterable[Message],
        *,
        timeout: float | None = None,  # noqa: ARG002
    ) -> Iterable[Message]:
        """Run the app on each message. An exception becomes an error reply, as in Flower's runtime."""
        replies = []
        for number, message in enumerate(messages):
            node = message.metadata.dst_node_id
            message.metadata.__dict__["_message_id"] = f"m{number}"
            try:
                reply = self.app(message=message, context=self.contexts[node])
            except Exception as error:  # noqa: BLE001  (whatever the app raises)
                self.errors.append(str(error))
                reply = Message(Error(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, repr(error)), reply_to=message)
            arrived = self.spoil(node - FIRST_NODE, reply)
            if arrived is not None:
                arrived.metadata.__dict__["_src_node_id"] = node
                replies.append(arrived)
        return replies
