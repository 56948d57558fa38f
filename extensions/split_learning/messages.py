"""Messages between a data site and the split worker: a JSON header followed by raw tensors.

A reader validates the header, and checks the sizes that it declares against a limit, before it allocates anything.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Final, Literal, Protocol, TypeVar

import torch
from pydantic import BaseModel, ConfigDict, Field, ValidationError
from torch import Tensor

from ...client_sdk.training.frozen import view_bytes
from ...errors import ConfigError, ProtocolError
from ...models.frozen_base import Raw
from ...models.layout import FLOAT_DTYPES, INTEGER_DTYPES
from ...protos.bounds import MAX_EXAMPLES

MAX_HEADER_BYTES: Final = 8 << 20
MAX_STEP_BYTES: Final = 1 << 30  # of the tensors in one message of a forward pass
DTYPES: Final[dict[str, torch.dtype]] = {name: getattr(torch, name) for name in FLOAT_DTYPES | INTEGER_DTYPES}
_LENGTH: Final = struct.Struct("<I")

Count = Annotated[int, Field(ge=0, le=MAX_EXAMPLES)]
Shape = Annotated[list[Annotated[int, Field(ge=0, lt=1 << 40)]], Field(max_length=32)]
PlainValue = bool | int | float | str | None
Shapes = list[tuple[int, list[tuple[str, Shape] | PlainValue]]]  # see ``partial_forward.OutputShapes``


class Header(BaseModel):
    """The fields of a message other than its tensors."""

    model_config = ConfigDict(frozen=True, extra="forbid")


class Welcome(Header):
    """The worker's first message: the JSON of the model's layout, which has no weights."""

    kind: Literal["welcome"] = "welcome"
    layout: str


class Claim(Header):
    """The names of the tensors that the site holds. The worker replies with ``Digests``."""

    kind: Literal["claim"] = "claim"
    names: list[str]


class Digests(Header):
    """The SHA-256 of each claimed tensor."""

    kind: Literal["digests"] = "digests"
    sha256: list[Annotated[str, Field(pattern="^[0-9a-f]{64}$")]]


class Fetch(Header):
    """A request for claimed tensors. The worker replies with one ``Weight`` for each."""

    kind: Literal["fetch"] = "fetch"
    names: list[str]


class Weight(Header):
    """One of the site's tensors, as the bytes of a model file: the round's value, or the trained one."""

    kind: Literal["weight"] = "weight"
    name: str


class Forward(Header):
    """A request to run the worker's layers. Its tensors are the activations, the inputs and the generator's state.

    Attributes:
        number: Counts the job's forward passes.
        computes_loss: Whether ``inputs`` is a batch for the task's loss, or else the arguments of the model.
        training: Whether the model is in training mode.
        records_graph: Whether a ``Backward`` may follow.
        inputs: The inputs, as ``disclosure.encode_inputs`` describes them.
        shapes: The shapes of the outputs of the site's layers.
        needs_gradient: For each activation, whether the site needs its gradient.
        seed: If set, the seed with which the site began the pass.
        has_random_state: Whether the last tensor is the state of torch's CPU generator.
    """

    kind: Literal["forward"] = "forward"
    number: Count
    computes_loss: bool
    training: bool
    records_graph: bool
    inputs: Any
    shapes: Shapes
    needs_gradient: list[bool]
    seed: Annotated[int, Field(ge=0, lt=1 << 63)] | None
    has_random_state: bool


class Outputs(Header):
    """The reply to ``Forward``. Its tensors are the results, then the generator's state if the request had one.

    Attributes:
        differentiable: For each result, whether the worker needs its gradient.
        shapes: In U-shaped split learning, the shapes of the outputs of all layers before the site's last ones.
    """

    kind: Literal["outputs"] = "outputs"
    differentiable: list[bool]
    shapes: Shapes = []


class Backward(Header):
    """The gradients of the results of a forward pass. ``present`` says which results have one."""

    kind: Literal["backward"] = "backward"
    number: Count
    present: list[bool]


class Gradients(Header):
    """The gradients of the activations: the reply to ``Backward``, or to a ``Forward`` that computes the loss."""

    kind: Literal["gradients"] = "gradients"
    present: list[bool]
    loss: str = ""  # as text, because JSON has no NaN


class Step(Header):
    """A request for an optimizer step. With gradient clipping, ``norm`` is the site's, and a ``Norm`` replies.

    ``scale`` is the factor that normalises gradients accumulated over micro-batches.
    """

    kind: Literal["step"] = "step"
    rate: Annotated[float, Field(ge=0, allow_inf_nan=False)]
    scale: Annotated[float, Field(allow_inf_nan=False)] = 1.0
    norm: str = ""


class Norm(Header):
    """The norm of the worker's gradients."""

    kind: Literal["norm"] = "norm"
    norm: str


class Finish(Header):
    """The site's last message. After training, it follows a ``Weight`` for each of the site's trained tensors."""

    kind: Literal["finish"] = "finish"
    num_examples: Count = 0
    num_steps: Count = 0
    loss: Annotated[float, Field(allow_inf_nan=False)] | None = None


_Body = Welcome | Claim | Digests | Fetch | Weight | Forward | Outputs | Backward | Gradients | Step | Norm | Finish
H = TypeVar("H", bound=Header)


class _Envelope(Header):
    body: Annotated[_Body, Field(discriminator="kind")]
    tensors: list[tuple[str, Shape]]


@dataclass(frozen=True, slots=True)
class Message:
    """A header and its tensors."""

    header: Header
    tensors: Sequence[Tensor] = ()


class Channel(Protocol):
    """An ordered stream of messages in both directions. Its methods raise ConnectionFailed once it is broken."""

    def send(self, message: Message) -> None:
        """Send a message."""
        ...

    def receive(self, max_bytes: int) -> Message:
        """Return the next message, or raise ProtocolError if its tensors exceed ``max_bytes``."""
        ...


def expect(channel: Channel, kind: type[H], max_bytes: int = 0) -> tuple[H, list[Tensor]]:
    """Receive a message, and raise ProtocolError unless it is of this kind."""
    message = channel.receive(max_bytes)
    if not isinstance(message.header, kind):
        raise ProtocolError(f"split learning: received {type(message.header).__name__}, expected {kind.__name__}")
    return message.header, list(message.tensors)


def encode_message(message: Message) -> Iterator[Raw]:
    """Yield the bytes of a message in parts."""
    specs = [(name_dtype(tensor), list(tensor.shape)) for tensor in message.tensors]
    text = _Envelope.model_construct(body=message.header, tensors=specs).model_dump_json().encode()
    yield _LENGTH.pack(len(text)) + text
    yield from (view_bytes(tensor) for tensor in message.tensors if tensor.numel())


def decode_message(read_into: Callable[[memoryview], None], max_bytes: int) -> Message:
    """Read one message with a function that fills a buffer.

    Raises:
        ProtocolError: The message is malformed, or its tensors exceed ``max_bytes``.
    """
    read_into(memoryview(prefix := bytearray(_LENGTH.size)))
    if (length := _LENGTH.unpack(prefix)[0]) > MAX_HEADER_BYTES:
        raise ProtocolError(f"split learning: a header has {length} bytes, expected at most {MAX_HEADER_BYTES}")
    read_into(memoryview(text := bytearray(length)))
    try:
        envelope = _Envelope.model_validate_json(text)
    except ValidationError as error:
        raise ProtocolError(f"split learning: a header is malformed: {error.errors()[0]['msg'][:200]}") from None
    require_bounded(envelope.tensors, max_bytes)
    tensors = [torch.empty(shape, dtype=DTYPES[dtype]) for dtype, shape in envelope.tensors]
    for tensor in tensors:
        if tensor.numel():
            read_into(view_bytes(tensor))
    return Message(envelope.body, tensors)


def require_bounded(specs: Sequence[tuple[str, list[int]]], max_bytes: int) -> None:
    """Raise ProtocolError unless tensors of these dtypes and shapes fit in ``max_bytes``."""
    if unknown := {dtype for dtype, _ in specs} - DTYPES.keys():
        raise ProtocolError(f"split learning: the dtype {min(unknown)[:40]!r} is not supported")
    if any(math.prod(n or 1 for n in shape) >= 1 << 60 for _, shape in specs):  # strides of an empty tensor overflow
        raise ProtocolError("split learning: a tensor's shape is too large")
    if (total := sum(math.prod(shape) * DTYPES[dtype].itemsize for dtype, shape in specs)) > max_bytes:
        raise ProtocolError(
            f"split learning: a message declares {total} bytes of tensors, expected at most {max_bytes}",
            hint="lower the batch size, or cut the model where its activations are smaller",
        )


def read_shapes(shapes: Shapes) -> list[tuple[int, list[Any]]]:
    """Return received shapes as ``PartialForward`` takes them, which allocates one layer's outputs at a time."""
    for _, leaves in shapes:
        require_bounded([leaf for leaf in leaves if isinstance(leaf, tuple)], MAX_STEP_BYTES)
    return [(index, [list(leaf) if isinstance(leaf, tuple) else leaf for leaf in leaves]) for index, leaves in shapes]


def read_number(text: str) -> float:
    """Parse a number that may be infinite or NaN, or raise ProtocolError."""
    try:
        return float(text)
    except ValueError:
        raise ProtocolError(f"split learning: {text[:40]!r} is not a number") from None


def match_gradients(present: Sequence[bool], received: Sequence[Tensor], like: Sequence[Tensor]) -> list[Tensor | None]:
    """Return a gradient or None for each tensor of ``like``, on its device. Raise ProtocolError if they do not fit."""
    expected = [(tensor.shape, tensor.dtype) for tensor, has in zip(like, present, strict=False) if has]
    if len(present) != len(like) or expected != [(tensor.shape, tensor.dtype) for tensor in received]:
        raise ProtocolError("split learning: the gradients do not match the tensors of the forward pass")
    remaining = iter(received)
    return [next(remaining).to(tensor.device) if has else None for tensor, has in zip(like, present, strict=True)]


def name_dtype(tensor: Tensor) -> str:
    """Return the name of a tensor's dtype, or raise ConfigError if the tensor cannot be sent."""
    name = str(tensor.dtype).removeprefix("torch.")
    if name not in DTYPES or tensor.layout is not torch.strided:
        raise ConfigError(f"split learning cannot send a {name} tensor with layout {tensor.layout}")
    return name
