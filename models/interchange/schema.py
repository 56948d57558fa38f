"""The description of a task's model that matching a checkpoint needs. It holds no weights."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field, JsonValue, ValidationError

from ...errors import ConfigError
from ..layout import Layout

Fill = Literal["zeros", "ones", "uniform"]


class TensorRule(BaseModel):
    """The names of one tensor in checkpoints, and its treatment if a checkpoint lacks it.

    Attributes:
        names: Its names in a whole model. Several that occur in one checkpoint must hold equal values.
        adapter_names: Its names in a peft adapter, which take precedence.
        part: A pretrained backbone, a head on top of it, or an adapter inside it.
        optional: Whether a checkpoint may lack it.
        fill: Its initialisation without the task's code, if one is known.
        converted: Whether transformers computes it from other tensors of a checkpoint, as by splitting them.
    """

    model_config = ConfigDict(frozen=True)

    names: tuple[str, ...]
    adapter_names: tuple[str, ...] = ()
    part: Literal["backbone", "head", "adapter"] = "backbone"
    optional: bool = False
    fill: Fill | None = None
    converted: bool = False


class ModelSchema(BaseModel):
    """A model's layout, and its relation to the checkpoints of other tools.

    Attributes:
        layout_json: The layout.
        rules: By tensor name. A tensor without a rule is a backbone tensor that has only its own name.
        pretrained: Whether the model has a transformers backbone, whose checkpoints may come with other heads.
        ignored: ``fnmatch`` patterns of checkpoint tensors that the model does not need.
        config: Settings of the transformers model that change its function but no shape.
        adapter_config: The same for the peft adapter.
        digests: The SHA-256 of the frozen tensors of a transformers model as the task builds them, by name.
        state_sha256: ``BaseState.sha256`` of such a model.
    """

    model_config = ConfigDict(frozen=True)

    layout_json: str
    rules: dict[str, TensorRule] = Field(default_factory=dict)
    pretrained: bool = False
    ignored: tuple[str, ...] = Field(default=(), max_length=256)
    config: dict[str, JsonValue] = Field(default_factory=dict)
    adapter_config: dict[str, JsonValue] = Field(default_factory=dict)
    digests: dict[str, Annotated[str, Field(pattern="^[0-9a-f]{64}$")]] = Field(default_factory=dict)
    state_sha256: Annotated[str, Field(pattern="^([0-9a-f]{64})?$")] = ""

    @property
    def layout(self) -> Layout:
        """The model's layout."""
        return Layout.from_json(self.layout_json)

    def get_rule(self, name: str) -> TensorRule:
        """Return a tensor's rule."""
        return self.rules.get(name) or TensorRule(names=(name,))

    def to_json(self) -> str:
        """Return canonical JSON, so that equal schemas have equal texts."""
        return json.dumps(self.model_dump(exclude_defaults=True), sort_keys=True, separators=(",", ":"))

    @staticmethod
    def from_json(text: str | bytes) -> ModelSchema:
        """Parse the output of ``to_json``; raise ConfigError if the text is not a schema."""
        try:
            return ModelSchema.model_validate_json(text)
        except ValidationError as error:
            raise ConfigError(f"the description of the task's model is invalid: {error.errors()[0]['msg']}") from None


# Weights that were trained with other values compute something else in the task's model.
REQUIRED_SETTINGS = frozenset({"num_attention_heads", "n_head", "n_heads", "num_heads"})
# Weights can be fine-tuned with other values, but the user should know.
ADVISORY_SETTINGS = frozenset(
    {
        "model_type",
        "hidden_act",
        "activation",
        "activation_function",
        "feed_forward_proj",
        "position_embedding_type",
        "rope_theta",
        "layer_norm_eps",
        "layer_norm_epsilon",
        "rms_norm_eps",
    }
)
ADAPTER_DEFAULTS: Mapping[str, Any] = {
    "peft_type": None,
    "r": None,
    "lora_alpha": None,
    "alpha_pattern": {},
    "use_rslora": False,
    "use_dora": False,
}


def select_settings(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of a transformers configuration that are compared."""
    rope = config.get("rope_parameters")
    values = {**(rope if isinstance(rope, dict) else {}), **config}
    return {key: values[key] for key in sorted(REQUIRED_SETTINGS | ADVISORY_SETTINGS) if values.get(key) is not None}


def select_adapter_settings(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of a peft configuration that are compared. Older versions of peft omit some of them."""
    values = {key: config.get(key) or default for key, default in ADAPTER_DEFAULTS.items()}
    initialisation = config.get("init_lora_weights")
    # PiSSA and its relatives subtract the initial adapter from the base, so their adapters fit only that base.
    changes_base = str(initialisation).lower().startswith(("pissa", "olora", "corda", "loftq", "lora_ga"))
    return values | {"init_lora_weights": initialisation if changes_base else True}
