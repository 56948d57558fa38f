"""Codecs for the tables of a plan that an assignment carries.

Most travel as JSON. ``[training]`` and ``[privacy]`` have protobuf messages, which select the keys that a site learns.
A site reuses a stored update only under the same digest of those keys.
"""

from __future__ import annotations

import json
from typing import Any, get_args

from ..core import parameters
from ..core.configuration import Settings, validate_json
from ..errors import ConfigError, ProtocolError
from ..plan import ExamplePrivacy, LocalTraining, RecipeKey
from .bounds import MAX_QUERY_BYTES, require_size
from .fields import Codec

_TRAINING_KEYS = [key for key in LocalTraining.model_fields if key != "parameters"]
_UNSET_TRAINING = {"schedule": "constant", "schedule_span": "round"} | dict.fromkeys(
    ("epochs", "steps", "max_seconds", "max_gradient_norm")
)  # the meaning of 0 or ""


def json_table(
    model: type[Settings], name: str, limit: int = MAX_QUERY_BYTES, *, required: bool = False, brief: bool = False
) -> Codec:
    """Return the codec of the table in the protobuf field ``name``. With ``brief``, default values are not sent."""

    def read(text: str, key: str) -> Settings | None:
        what = f"the [{key}] table sent by the server"
        require_size(text.encode(), limit, what)
        try:
            return validate_json(model, text, what) if text or required else None
        except ConfigError as error:
            raise ProtocolError(str(error)) from None

    return Codec(read, lambda table: table.model_dump_json(exclude_defaults=brief), name)


def _write_training(training: LocalTraining) -> dict[str, Any]:
    text = parameters.to_json(training.parameters) if training.parameters else ""
    return {key: getattr(training, key) for key in _TRAINING_KEYS} | {"parameters_json": text}


def _read_training(message: Any, _what: str) -> LocalTraining:
    text = require_size(message.parameters_json.encode(), parameters.MAX_JSON_BYTES, "the plan's training.parameters")
    values = {key: getattr(message, key) for key in _TRAINING_KEYS}
    values |= {key: values[key] or unset for key, unset in _UNSET_TRAINING.items()}
    values["stated_defaults"] = tuple(key for key in get_args(RecipeKey) if key in message.stated_defaults)
    try:
        return LocalTraining(**values, parameters=json.loads(text or b"{}"))
    except (ValueError, RecursionError) as error:
        raise ProtocolError(f"the server sent invalid training settings: {error}") from None


def _write_privacy(privacy: ExamplePrivacy) -> dict[str, Any]:
    keys = ("clip_norm", "noise_multiplier", "target_epsilon", "delta", "clipping", "tuned")
    choices = {"shares_noise": privacy.noise == "shared", "tune": privacy.tune == "auto"}
    return {key: getattr(privacy, key) for key in keys} | choices


def _read_privacy(message: Any, _what: str) -> ExamplePrivacy:
    try:
        return ExamplePrivacy(
            clip_norm=message.clip_norm,
            noise_multiplier=message.noise_multiplier or None,
            target_epsilon=message.target_epsilon or None,
            delta=message.delta,
            clipping=message.clipping,
            noise="shared" if message.shares_noise else "local",
            tune="auto" if message.tune else "none",
            tuned=tuple(message.tuned) if message.tune else None,
        )
    except ValueError as error:
        raise ProtocolError(f"the server sent invalid privacy settings: {error}") from None


TRAINING = Codec(_read_training, _write_training)
PRIVACY = Codec(_read_privacy, _write_privacy)
