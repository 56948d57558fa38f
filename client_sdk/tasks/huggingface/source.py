"""Load a task's model, config and tokenizer from a name, a folder or a builder, each only when it is first needed."""

from __future__ import annotations

import copy
import logging
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from ....core.extras import explain_imports

with explain_imports():
    import torch
    import transformers
    from torch import Tensor, nn

from ....errors import ConfigError
from ....models.layout import Role, TensorSpec
from ...training.conversion import get_expected_tensors
from ..interchange.modules import list_new_tensors
from .independence import choose_dtype, keeps_examples_apart
from .objectives import OBJECTIVES, ObjectiveName

Location = str | os.PathLike[str]

_HUB_OPTIONS = ("cache_dir", "local_files_only", "revision", "subfolder", "token", "trust_remote_code")
_NO_LIMIT = 1 << 30  # tokenizers without a length limit state a huge number
_LOAD_HINT = "give a model name on the Hugging Face Hub, or a folder written by save_pretrained"


@dataclass(eq=False)
class ModelSource:
    """A model with its adapters, and the properties of it that encoding needs. See ``huggingface_task``."""

    model: Location | nn.Module | Callable[[], nn.Module]
    objective: ObjectiveName
    labels: Sequence[Any] | None
    peft_config: Any
    frozen_a: bool
    given_tokenizer: Any
    options: Mapping[str, Any]
    head_only: bool = False
    _built: tuple[type[Any], Any] | None = field(default=None, init=False)

    def build(self) -> nn.Module:
        """Build the model and add its adapters. New weights come from torch's global random generator."""
        base, new_tensors = self._build_base()
        model: nn.Module = base if self.peft_config is None else self._add_adapters(base, new_tensors)
        if self.head_only:
            _freeze_base(model, new_tensors)
        if self.frozen_a:
            from .lora import freeze_lora_a

            freeze_lora_a(model)
        return model

    @cached_property
    def config(self) -> Any:
        """The model's config. A builder is called for it only if it has not run yet."""
        if isinstance(self.model, str | os.PathLike):
            return self.options.get("config") or self._load(transformers.AutoConfig, self.model, self.options)
        if self._built is None:
            with torch.random.fork_rng(devices=[]):
                self._build_base()
        return self._built and self._built[1]

    @cached_property
    def tokenizer(self) -> Any:
        """The given tokenizer, or else the one saved with the model, or None."""
        given = self.given_tokenizer
        if given is not None and not isinstance(given, str | os.PathLike):
            return given
        location = given or self.config.name_or_path
        if not location or self.objective == "image-classification":
            return None
        options = self._hub_options if given is None else {}
        if self.objective == "token-classification":
            options["add_prefix_space"] = True  # byte-level tokenizers would encode each word as a continuation
        tokenizer = self._load(transformers.AutoTokenizer, location, options, required=given is not None)
        # For a folder without tokenizer files, transformers makes up a vocabulary of little but special tokens.
        if tokenizer is None or (given is None and len(tokenizer) <= len(tokenizer.all_special_ids) + 1):
            return None
        if type(tokenizer) is transformers.PreTrainedTokenizerFast and "model_input_names" not in tokenizer.init_kwargs:
            tokenizer.model_input_names = ["input_ids", "attention_mask"]  # version 4 would add token_type_ids
        if tokenizer.pad_token is None:
            tokenizer.pad_token = tokenizer.eos_token
        return tokenizer

    @cached_property
    def pad_id(self) -> int:
        """The token that pads inputs: the model's, the tokenizer's, or else the end-of-text token."""
        if _is_token(own := getattr(self.config.get_text_config(), "pad_token_id", None)):
            return int(own or 0)
        others = (getattr(self.tokenizer, name, None) for name in ("pad_token_id", "eos_token_id"))
        return next(filter(_is_token, (*others, getattr(self.config, "eos_token_id", None))), 0) or 0

    @cached_property
    def max_length(self) -> int:
        """The longest input that both the model and the tokenizer accept."""
        limits = (
            getattr(self.tokenizer, "model_max_length", None),
            getattr(self.config.get_text_config(), "max_position_embeddings", None),
        )
        return min(int(limit) for limit in (*limits, _NO_LIMIT) if limit and limit > 0) - self.num_virtual_tokens

    @cached_property
    def class_names(self) -> tuple[Any, ...]:
        """The labels in the order of the model's outputs."""
        return tuple(self.labels or (name for _, name in sorted(self.config.id2label.items())))

    @property
    def num_virtual_tokens(self) -> int:
        """The number of learned tokens that prompt tuning puts before the input."""
        adapter = self.peft_config
        prepends = adapter is not None and adapter.is_prompt_learning and adapter.peft_type != "PREFIX_TUNING"
        return int(adapter.num_virtual_tokens) if prepends else 0

    def make_decoder_inputs(self, labels_T: Tensor) -> Tensor:
        """Return the decoder inputs that the model itself would derive from the labels of one example."""
        if shift := getattr(self._skeleton, "prepare_decoder_input_ids_from_labels", None):
            inputs_T: Tensor = shift(labels=labels_T[None])[0]
            return inputs_T
        inputs_T = torch.cat([labels_T.new_tensor([self.config.decoder_start_token_id]), labels_T[:-1]])
        return inputs_T.masked_fill(inputs_T < 0, self.pad_id)

    def has_independent_examples(self) -> bool:
        """Return whether the model consists of library code that is known to keep the examples of a batch apart."""
        if not isinstance(self.model, str | os.PathLike) or self.options.keys() - {*_HUB_OPTIONS, "dtype"}:
            return False  # a builder or a config override can change anything
        return (
            keeps_examples_apart(self.config, self._dtype)
            and not self.options.get("trust_remote_code")
            and (self.peft_config is None or self.peft_config.peft_type in ("LORA", "IA3"))
        )

    @property
    def _dtype(self) -> Any:
        return choose_dtype(self.config, self.options.get("dtype") or self.options.get("torch_dtype"))

    @property
    def _hub_options(self) -> dict[str, Any]:
        return {key: self.options[key] for key in _HUB_OPTIONS if key in self.options}

    @cached_property
    def _skeleton(self) -> Any:
        """The model without weights."""
        config = copy.deepcopy(self.config)
        with torch.device("meta"):
            if self._built is not None:
                return self._built[0](config)
            return getattr(transformers, OBJECTIVES[self.objective].auto_class).from_config(config)

    def _build_base(self) -> tuple[Any, list[str]]:
        """Return the model without new adapters, and the names of the tensors that its checkpoint did not supply."""
        names = dict(enumerate(map(str, self.labels or ())))
        head = {"id2label": names, "label2id": {name: index for index, name in names.items()}} if names else {}
        new_tensors: list[str] = []
        if isinstance(self.model, str | os.PathLike):
            self._require_same_order(self.config)
            options = {**head, "ignore_mismatched_sizes": bool(names), **self.options, "output_loading_info": True}
            options["dtype"] = self._dtype or "auto"  # by default, transformers 4 would convert to float32
            kind = getattr(transformers, OBJECTIVES[self.objective].auto_class)
            if (expected := get_expected_tensors()) is not None:
                model, new_tensors = self._build_without_checkpoint(kind, self.model, head, expected)
            else:
                with nullcontext() if self._built is None else _quiet_loading():  # every job builds the model again
                    model, report = self._load(kind, self.model, options)
                new_tensors = list_new_tensors(report)
        else:
            model = copy.deepcopy(self.model) if isinstance(self.model, nn.Module) else self.model()
        base = model.get_base_model() if hasattr(model, "get_base_model") else model
        if not isinstance(base, transformers.PreTrainedModel):
            raise ConfigError(
                f"the model is a {type(model).__name__}, expected a transformers or peft model",
                hint="use foedus.TorchTask for other modules",
            )
        config = base.config
        _require_understood_rope(config)
        self._built = type(base), config
        if names and config.num_labels != len(names):
            raise ConfigError(
                f"the model has {config.num_labels} outputs, but the task lists {len(names)} labels",
                hint=f"build the model with num_labels={len(names)}",
            )
        self._require_same_order(config)
        if self.objective == "causal-lm" and _is_encoder(config):
            raise ConfigError(
                f"a {config.model_type} model attends to later tokens, so it would see the tokens that it predicts",
                hint="use a decoder such as GPT-2 or Llama",
            )
        config.update(head)
        if config.problem_type and config.num_labels != 1:  # a pipeline would apply a sigmoid instead of a softmax
            config.problem_type = "single_label_classification"
        if getattr(config, "use_cache", False):
            config.use_cache = False  # only generation needs the cache, and it follows generation_config
        if self.objective == "classification" and not _is_token(getattr(config, "pad_token_id", None)):
            config.pad_token_id = self.pad_id  # a decoder finds an example's last token by it
        return model, new_tensors

    def _build_without_checkpoint(
        self, kind: Any, location: Location, head: Mapping[str, Any], expected: Sequence[TensorSpec]
    ) -> tuple[Any, list[str]]:
        """Like ``_build_base``, but from the config alone. The ``expected`` tensors tell which ones are new."""
        options = {**head, **self.options}
        options.pop("dtype", None)
        config = copy.deepcopy(options.pop("config", None)) or self._load(transformers.AutoConfig, location, options)
        stored = (spec.dtype for spec in expected if "float" in spec.dtype and "lora_" not in spec.name)
        dtype = self._dtype or next(stored, "float32")
        known = {key: options[key] for key in ("attn_implementation", "trust_remote_code") if key in options}
        saved = (spec.name.partition(".modules_to_save.") for spec in expected)
        new_tensors = [f"{layer.removeprefix('base_model.model.')}.weight" for layer, found, _ in saved if found]
        if self.head_only:
            new_tensors = [spec.name for spec in expected if spec.role is Role.TRAINABLE]
        return kind.from_config(config, dtype=dtype, **known), new_tensors

    def _require_same_order(self, config: Any) -> None:
        """Refuse labels that would swap the outputs of a head that was trained on them."""
        trained = [str(name).casefold() for _, name in sorted((config.id2label or {}).items())]
        given = [str(name).casefold() for name in self.labels or ()]
        if given != trained and sorted(given) == sorted(trained):
            raise ConfigError(
                "labels lists the model's own classes in another order",
                hint=f"omit labels, or use the model's order: {', '.join(trained[:20])}",
            )

    def _add_adapters(self, model: Any, new_tensors: Sequence[str]) -> nn.Module:
        with explain_imports():
            import peft

        if isinstance(model, peft.PeftModel):
            raise ConfigError("the model already has peft adapters", hint="omit peft_config")
        config = copy.deepcopy(self.peft_config)  # peft edits it
        config.task_type = config.task_type or OBJECTIVES[self.objective].peft_task
        # Layers without pretrained weights must be trained and saved, or the adapter would not reproduce the model.
        layers = {name.rpartition(".")[0] for name in new_tensors} - {""}
        if self.objective == "image-classification":  # peft knows the heads of the other objectives
            layers.add("classifier")
        if layers := {_name_head(layer) for layer in layers}:
            config.modules_to_save = sorted({*(config.modules_to_save or ()), *layers})
        adapted: nn.Module = peft.get_peft_model(model, config, revision=self.options.get("revision"))
        return adapted

    def _load(self, kind: Any, location: Location, options: Mapping[str, Any], *, required: bool = True) -> Any:
        try:
            return kind.from_pretrained(os.fspath(location), **options)
        except Exception as error:  # a missing file raises anything from OSError to TypeError
            if not required:
                return None
            cause = str(error).strip().partition("\n")[0]
            raise ConfigError(f"{kind.__name__} cannot load {str(location)!r}: {cause}", hint=_LOAD_HINT) from error


@contextmanager
def _quiet_loading() -> Iterator[None]:
    """Hide the progress bar and the load report of ``from_pretrained``."""

    def is_error(record: logging.LogRecord) -> bool:
        return record.levelno >= logging.ERROR

    with ExitStack() as stack:
        logger = logging.getLogger("transformers.modeling_utils")
        logger.addFilter(is_error)
        stack.callback(logger.removeFilter, is_error)
        if set_hook := getattr(transformers.logging, "set_tqdm_hook", None):  # version 4 has a bar only for shards
            stack.callback(set_hook, set_hook(lambda make, args, kwargs: make(*args, **kwargs | {"disable": True})))
        yield


def _require_understood_rope(config: Any) -> None:
    """Refuse rotary embeddings saved by transformers 5, which version 4 would silently replace with its defaults."""
    saved = getattr(config, "rope_parameters", None)
    if not saved or not transformers.__version__.startswith("4."):
        return
    in_effect = {**vars(config), "rope_type": "default", **(getattr(config, "rope_scaling", None) or {})}
    if any(in_effect.get(key) != value for key, value in saved.items()):
        raise ConfigError(
            f"the model's config has rope_parameters, which transformers {transformers.__version__} ignores",
            hint="upgrade to transformers 5, or use a checkpoint that version 4 has saved",
        )


def _freeze_base(model: Any, new_tensors: Sequence[str]) -> None:
    """Freeze the model below its head, except for the tensors that have no pretrained values."""
    if not isinstance(model, transformers.PreTrainedModel) or model.base_model is model:
        raise ConfigError(
            f"head_only needs a transformers model with a head, got a {type(model).__name__}",
            hint="omit head_only, and freeze layers in the function that builds the model",
        )
    model.base_model.requires_grad_(False)
    for name, parameter in model.named_parameters():
        if name in new_tensors:
            parameter.requires_grad_(True)


def _is_encoder(config: Any) -> bool:
    """Return whether the config is that of a masked language model, which transformers also loads as a causal one."""
    return type(config) in transformers.MODEL_FOR_MASKED_LM_MAPPING and not getattr(config, "is_decoder", False)


def _is_token(value: object) -> bool:
    return isinstance(value, int) and value >= 0


def _name_head(layer: str) -> str:
    """Return the module to save for a new layer: the whole classifier if the layer is part of one, as peft does."""
    return "classifier" if layer.startswith("classifier.") else layer
