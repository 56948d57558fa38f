"""Split learning with both sides in one process, for simulations. Every message is encoded and decoded as on a link."""

from __future__ import annotations

import io
import zlib
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field

from ...client_sdk.task import LocalResult, Measurement, TrainingJob, no_check
from ...client_sdk.tasks.torch_task import BUILD_SEED, TorchTask
from ...errors import ProtocolError
from ...models.layout import Layout
from ...models.modelfile import Model
from ...plan import LocalTraining, SplitLearning
from .messages import Header, Message, Weight, decode_message, encode_message
from .site_job import SiteJob
from .worker_job import WorkerJob

Observer = Callable[[bool, Header, bytes], None]  # whether the site sends the message, its header, and its bytes


def _ignore(_from_site: bool, _header: Header, _content: bytes) -> None: ...


class InProcessChannel:
    """A site's channel to a worker that handles each message as it is sent."""

    def __init__(
        self, task: TorchTask, settings: SplitLearning, model: Model, job: TrainingJob, observe: Observer = _ignore
    ) -> None:
        self._replies: deque[bytes] = deque()
        self._observe = observe
        self.worker = WorkerJob(task, settings, model, job, lambda reply: self._replies.append(self._encode(reply)))

    def send(self, message: Message) -> None:
        self.worker.handle(_decode(self._encode(message, from_site=True), self.worker.max_bytes))

    def receive(self, max_bytes: int) -> Message:
        if not self._replies:
            raise ProtocolError("split learning: the worker has sent no reply")
        return _decode(self._replies.popleft(), max_bytes)

    def _encode(self, message: Message, *, from_site: bool = False) -> bytes:
        content = b"".join(encode_message(message))
        self._observe(from_site, message.header, content)
        return content


@dataclass(slots=True)
class Traffic:
    """The bytes of all sites of a run, by round and by whether a site sent them. ``round`` is the current one."""

    round: int = 1
    num_bytes: Counter[tuple[int, bool]] = field(default_factory=Counter)

    def total(self, through: int, *, sent: bool) -> int:
        """Return the bytes that the sites sent, or else received, up to the end of a round."""
        return sum(size for (round, is_sent), size in self.num_bytes.items() if round <= through and is_sent == sent)


@dataclass(frozen=True, slots=True)
class InProcessSplitTask:
    """A task that trains and evaluates ``task`` by split learning, and passes every message to ``observe``."""

    task: TorchTask
    settings: SplitLearning
    observe: Observer = field(default=_ignore, repr=False)
    traffic: Traffic = field(default_factory=Traffic, repr=False)
    _cached: dict[str, int] = field(default_factory=dict, repr=False)  # a checksum of each weight last received

    @property
    def name(self) -> str:
        """The name of the wrapped task."""
        return self.task.name

    def layout(self) -> Layout:
        """Return the layout of the whole model."""
        return self.task.layout()

    def initial(self, seed: int) -> Model:
        """Return the task's initial model."""
        return self.task.initial(seed)

    def train(self, received: Model, job: TrainingJob) -> LocalResult:
        """Train both parts, and return the whole model."""
        self.traffic.round = job.round
        channel = InProcessChannel(self.task, self.settings, received, job, self._record)
        SiteJob(self.task, self.settings, channel, received.layout.digest).train(job)
        assert channel.worker.result is not None  # noqa: S101  (the site has finished)
        return channel.worker.result

    def evaluate(self, model: Model) -> Measurement:
        """Evaluate the model through both parts."""
        job = TrainingJob(run="", round=1, site="", training=LocalTraining(steps=1), seed=BUILD_SEED)
        channel = InProcessChannel(self.task, self.settings, model, job, self._record)
        return SiteJob(self.task, self.settings, channel, model.layout.digest).evaluate(no_check)

    def _record(self, from_site: bool, header: Header, content: bytes) -> None:
        self.observe(from_site, header, content)
        if isinstance(header, Weight) and not from_site:
            if self._cached.get(header.name) == (checksum := zlib.crc32(content)):
                return  # a deployed site has it in its cache
            self._cached[header.name] = checksum
        self.traffic.num_bytes[self.traffic.round, from_site] += len(content)


def _decode(content: bytes, max_bytes: int) -> Message:
    stream = io.BytesIO(content)

    def read_into(buffer: memoryview) -> None:
        stream.readinto(buffer)

    return decode_message(read_into, max_bytes)
