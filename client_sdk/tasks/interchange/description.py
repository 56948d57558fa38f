"""Describe a task's model, so that a checkpoint can be matched to it here or on the operator's machine."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Literal

from ....models.frozen_base import hash_tensor
from ....models.interchange.checkpoint import Checkpoint
from ....models.interchange.schema import Fill, ModelSchema, TensorRule, select_settings
from ....models.layout import Layout, Role
from ...task import Task
from .checkpoint_keys import CheckpointKeys
from .modules import find_outermost, find_torch_task

if TYPE_CHECKING:
    from torch import Tensor, nn

    from .peft_names import AdapterNames


def describe_task(task: Task) -> ModelSchema:
    """Return the schema that a site gives to an operator. It has no weights, labels or paths."""
    torch_task = find_torch_task(task)
    if torch_task is None:
        return ModelSchema(layout_json=task.layout().to_json())
    module = ModuleDescription(torch_task.fresh(), task.layout())
    state_sha256 = ""
    if module.is_all_pretrained:  # the state of other modules might be computed from data
        state_sha256 = torch_task.base_state.sha256
    return module.build_schema().model_copy(update={"digests": module.hash_base(), "state_sha256": state_sha256})


class ModuleDescription:
    """The relation between a PyTorch module's tensors and those of checkpoints.

    Attributes:
        pretrained: The one transformers model that the module is or contains, or None.
    """

    def __init__(self, module: nn.Module, layout: Layout) -> None:
        self._layout = layout
        self._tensors: dict[str, Tensor] = module.state_dict(keep_vars=True)
        self._aliases: dict[int, list[str]] = defaultdict(list)  # tied weights have several names
        for name, tensor in self._tensors.items():
            self._aliases[id(tensor)].append(name)
        prefix, self.pretrained = find_outermost(module, "transformers", "PreTrainedModel")
        self._adapter = _find_adapter(module, prefix, self.pretrained)
        self._root = self._unwrap(prefix) or ""
        self._names = _find_keys(self.pretrained, filter(None, map(self._locate, self._tensors)))

    @property
    def is_all_pretrained(self) -> bool:
        """Whether the module is a transformers model, with or without an adapter."""
        return self.pretrained is not None and not self._root

    def build_schema(self) -> ModelSchema:
        """Return the module's schema, without digests."""
        return ModelSchema(
            layout_json=self._layout.to_json(),
            rules={
                spec.name: self._build_rule(spec.name) for spec in self._layout.tensors if spec.name in self._tensors
            },
            pretrained=self._names is not None,
            ignored=self._names.list_ignored() if self._names else (),
            config=select_settings(self.pretrained.config.to_dict()) if self._names else {},
            adapter_config=self._adapter.settings if self._adapter else {},
        )

    def hash_base(self) -> dict[str, str]:
        """Hash the frozen tensors of the transformers model. Other frozen tensors might be computed from data."""
        from ...training.frozen import view_bytes

        frozen = (spec.name for spec in self._layout.of(Role.FROZEN) if self._locate(spec.name))
        return {name: hash_tensor(view_bytes(self._tensors[name])) for name in frozen}

    def convert(self, schema: ModelSchema, checkpoint: Checkpoint) -> tuple[ModelSchema, Checkpoint]:
        """Let transformers split, fuse or transform the checkpoint's tensors as ``from_pretrained`` would."""
        if self._names is None or not any(rule.converted for rule in schema.rules.values()):
            return schema, checkpoint
        results, consumed = self._names.convert(checkpoint.tensors)
        rules = {
            name: rule.model_copy(update={"names": (inner,)}) if (inner := self._locate(name)) in results else rule
            for name, rule in schema.rules.items()
        }
        kept = {key: tensor for key, tensor in checkpoint.tensors.items() if key not in consumed}
        return schema.model_copy(update={"rules": rules}), replace(checkpoint, tensors=kept | results)

    def _unwrap(self, name: str) -> str | None:
        """Return a name without the parts that peft and torch.compile insert, or None for an adapter's tensor."""
        plain = self._adapter.unwrap(name) if self._adapter else name
        return plain and plain.replace("_orig_mod.", "")

    def _locate(self, name: str) -> str | None:
        """Return a tensor's name within the transformers model, or None if it is not part of it."""
        plain = self._unwrap(name)
        inside = self.pretrained is not None and plain and plain.startswith(self._root)
        return plain.removeprefix(self._root) if plain and inside else None

    def _build_rule(self, name: str) -> TensorRule:
        tensor, library = self._tensors[name], self._names
        aliases = self._aliases[id(tensor)]
        located = list(filter(None, map(self._locate, aliases)))
        # from_pretrained decides what a key means wherever it could be one of its own.
        names = [key for key in (*aliases, *filter(None, map(self._unwrap, aliases))) if key not in located]
        names += [key for inner in located if library for key in library.list_spellings(inner)]
        part: Literal["backbone", "head", "adapter"] = "backbone"
        optional = name.endswith("num_batches_tracked")  # old checkpoints have none
        if self._adapter and self._unwrap(name) is None:
            part, optional = "adapter", self._adapter.fits_any_base
        elif library and not any(map(library.is_backbone, located)):
            part, optional = "head", not self._is_output_embedding(located)
        elif library:
            optional |= all(map(library.is_optional, located))
        return TensorRule(
            names=tuple(dict.fromkeys(names)),
            adapter_names=self._list_adapter_names(tensor),
            part=part,
            optional=optional,
            fill=_choose_fill(name, tensor, public=bool(located) or tensor.requires_grad or part == "adapter"),
            converted=library is not None and any(map(library.is_converted, located)),
        )

    def _list_adapter_names(self, tensor: Tensor) -> tuple[str, ...]:
        keys = list(self._adapter.list_keys(tensor)) if self._adapter else []
        if keys and self._names and not self._root:
            from .peft_names import FILE_PREFIX

            inner = [key.removeprefix(FILE_PREFIX) for key in keys if key.startswith(FILE_PREFIX)]
            keys += [FILE_PREFIX + old for key in inner for old in self._names.list_spellings(key, exists=False)]
        return tuple(dict.fromkeys(keys))

    def _is_output_embedding(self, located: list[str]) -> bool:
        """Return whether a tensor is a language model's output layer, which a checkpoint with tied weights lacks."""
        layer = self.pretrained.get_output_embeddings()
        names = (f"{name}.weight" for name, inner in self.pretrained.named_modules() if inner is layer)
        return any(name in located for name in names)


def _find_keys(pretrained: Any, names: Iterable[str]) -> CheckpointKeys | None:
    if pretrained is None:
        return None
    if find_spec("transformers.conversion_mapping") is None:  # version 4
        return CheckpointKeys(pretrained, names)
    from .transformers_names import CheckpointNames

    return CheckpointNames(pretrained, names)


def _find_adapter(module: nn.Module, prefix: str, pretrained: Any) -> AdapterNames | None:
    wrapper_prefix, wrapper = find_outermost(module, "peft", "PeftModel")
    if wrapper is None and not getattr(pretrained, "_hf_peft_config_loaded", False):
        return None
    from .peft_names import AdapterNames

    return AdapterNames(prefix, pretrained) if wrapper is None else AdapterNames(wrapper_prefix, wrapper)


def _choose_fill(name: str, tensor: Tensor, *, public: bool) -> Fill | None:
    """Return a standard initialisation. Unless a tensor is ``public``, it might be computed from data."""
    if name.endswith(("bias", "num_batches_tracked")):
        return "zeros"
    if not public or not tensor.is_floating_point() or not tensor.numel():
        return None
    first = tensor.detach().flatten()[0].item()
    if first in (0, 1) and all(bool((block == first).all()) for block in tensor.flatten().chunk(64)):
        return "ones" if first else "zeros"
    return "uniform" if tensor.ndim > 1 else None
