"""``huggingface_task``, which makes a ``TorchTask`` from a transformers model and a dataset."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Literal

from ....core.extras import explain_imports

with explain_imports():
    from torch import nn

from ....core.name_lookup import nearest
from ....errors import ConfigError
from ...losses import ClassificationLoss, PerExampleLoss, TokenClassificationLoss
from ..pooled_metrics import PooledMetrics
from ..torch_task import TorchTask, no_test_data
from .batching import PERSON_COLUMN, Collator, encode_dataset
from .encoding import Encoder
from .objectives import OBJECTIVES, ObjectiveName
from .source import Location, ModelSource


def huggingface_task(
    *,
    name: str,
    model: Location | nn.Module | Callable[[], nn.Module],
    objective: ObjectiveName,
    train_data: Any,
    test_data: Any = None,
    text: str | Sequence[str] = "text",
    target: str | None = None,
    labels: Sequence[Any] | None = None,
    max_length: int | None = None,
    head_only: bool = False,
    peft_config: Any = None,
    frozen_a: bool = False,
    tokenizer: Any = None,
    model_options: Mapping[str, Any] | None = None,
    loss: PerExampleLoss | None = None,
    independent_examples: bool | None = None,
    person: str | Callable[[Mapping[str, Any]], Any] | Literal[False] | None = None,
    **options: Any,
) -> TorchTask:
    """Create a task that fine-tunes a Hugging Face model. See docs/guides/fine-tuning.md.

    ::

        task = huggingface_task(
            name="triage",
            model="distilbert/distilbert-base-uncased",
            objective="classification",
            labels=["routine", "urgent"],
            train_data=[{"text": "Chest pain since noon.", "label": "urgent"}],
            peft_config=peft.LoraConfig(r=8, target_modules=["q_lin", "v_lin"]),
        )

    Every token has the same weight in the loss, as in a ``Trainer``; under DP-SGD, every example has. Text and image
    classification report the metrics of ``PooledMetrics``. The other objectives report "accuracy" and
    "tokens_per_example", and language models also "perplexity".

    Args:
        name: Name by which plans refer to the task.
        model: A name on the Hugging Face Hub, a ``save_pretrained`` folder, a function that builds a transformers or
            peft model, or such a model, which is then copied for each job.
        objective: "classification", "image-classification", "token-classification", "causal-lm" or "seq2seq".
        train_data: A ``datasets.Dataset``, a data frame, a sequence or stream of mappings, or a function that returns
            one. Rows with "input_ids" or "pixel_values" are used as they are; others are tokenized.
        test_data: The held-out rows, in the same form.
        text: The column with the text, or two columns for pairs of texts. For token classification, it holds words.
            For "causal-lm" it may hold chat messages, and rows without it are read from "messages".
        target: The column with the label, the words' labels or the target text. Defaults to "labels" or "label". For
            "causal-lm" it is optional: if given, ``text`` is a prompt and only the target counts in the loss.
        labels: All class names, in the order of the model's outputs. Defaults to the model's ``id2label``. A row gives
            its label by name or, unless the names are numbers, by index. A ``ClassLabel`` column is matched by its
            names; pass ``renumber_targets=False`` if you have changed its numbers. Without ``labels``, it is matched
            by index if its names differ but it has as many classes.
        max_length: Number of tokens to which texts are truncated. Defaults to the model's limit. A completion keeps up
            to half of them if its prompt is long.
        head_only: Freeze the pretrained base, and train the head and any layer that the checkpoint lacks.
        peft_config: Adapters to train instead of all weights, such as a ``peft.LoraConfig``.
        frozen_a: Train only LoRA's B matrices, so that the average of the sites' adapters is exact.
        tokenizer: A tokenizer, or its name or folder. Defaults to the model's.
        model_options: Keyword arguments for ``from_pretrained``, such as ``revision`` and ``dtype``.
        loss: Replaces the objective's loss, for instance with ``ClassificationLoss(weight=...)``.
        independent_examples: Declares that model and loss never mix the examples of a batch, which enables batched
            DP-SGD. By default this is assumed only for a built-in loss and a well-known architecture that is given by
            name or folder, without config overrides or remote code, and trained in full or with LoRA or IA³. It is not
            assumed with LayerDrop, dynamic RoPE scaling, or T5 or BART in float16.
        person: The column with each row's person ID, or a function of the row that returns it. It makes the person the
            unit of differential privacy. False protects single rows, even if people repeat.
        options: Further fields of ``TorchTask``, such as ``device`` and ``metrics``.

    Raises:
        ConfigError: an argument is invalid, or the model's config cannot be loaded.
    """
    if objective not in OBJECTIVES:
        raise ConfigError(f"there is no objective {objective!r}", hint=nearest(objective, OBJECTIVES))
    columns = (text,) if isinstance(text, str) else tuple(text)
    _validate_columns(objective, columns, max_length)
    if labels is not None:
        labels = _validate_labels(objective, labels)
    if head_only and peft_config is not None:
        raise ConfigError("head_only would freeze the adapters of peft_config", hint="omit one of the two")
    if head_only and not OBJECTIVES[objective].has_classes:
        raise ConfigError(f"{objective} has no classification head", hint="pass peft_config instead of head_only")
    source = ModelSource(
        model, objective, labels, peft_config, frozen_a, tokenizer, dict(model_options or {}), head_only
    )
    encoder = Encoder(source, columns, target, max_length, keeps_numbers=options.get("renumber_targets") is False)
    defaults = OBJECTIVES[objective]
    evaluation_loss = None
    if loss is None and isinstance(defaults.loss, TokenClassificationLoss):
        # The held-out loss stays a mean over examples, so that it does not depend on the batches.
        loss, evaluation_loss = replace(defaults.loss, pool_tokens=True), defaults.loss
    loss = loss or defaults.loss
    if not isinstance(loss, PerExampleLoss):
        raise ConfigError(
            f"the loss is a {type(loss).__name__}, expected a PerExampleLoss",
            hint="use or subclass one from foedus.client_sdk.losses",
        )
    if independent_examples is None:
        is_built_in = type(loss).__module__ == PerExampleLoss.__module__
        independent_examples = is_built_in and source.has_independent_examples()
    batch_limit = options.get("micro_batch_size") or defaults.batch_limit
    classifies = isinstance(defaults.loss, ClassificationLoss) and isinstance(loss, ClassificationLoss)
    fields: dict[str, Any] = {
        "example_losses": loss.per_example if independent_examples else None,
        "metrics": PooledMetrics("multiclass", lambda: len(source.class_names)) if classifies else defaults.metrics,
        "labels": labels,
        "evaluation_loss": evaluation_loss,
        "collate": Collator(source, max_length, has_target=target is not None),
        "evaluation_batch_size": batch_limit,
        "examples_at_once": batch_limit,
        "person": PERSON_COLUMN if person else person,
    }
    return TorchTask(
        name=name,
        model=source.build,
        loss=loss,
        train_data=partial(encode_dataset, train_data, encoder, person or None),
        test_data=no_test_data if test_data is None else partial(encode_dataset, test_data, encoder, person or None),
        **fields | options,
    )


def _validate_columns(objective: ObjectiveName, columns: Sequence[str], max_length: int | None) -> None:
    most = 2 if objective in ("classification", "seq2seq") else 1
    if not 1 <= len(columns) <= most:
        raise ConfigError(
            f"text names {len(columns)} columns, but {objective} takes {'one or two' if most > 1 else 'one'}",
            hint="join the columns in the dataset",
        )
    if max_length is not None and max_length < 4:
        raise ConfigError(f"max_length is {max_length}, expected 4 or more")


def _validate_labels(objective: ObjectiveName, labels: Sequence[Any]) -> tuple[Any, ...]:
    if not OBJECTIVES[objective].has_classes:
        raise ConfigError(f"{objective} has no classes", hint="omit labels, and name the target column as target")
    if isinstance(labels, str | int | set | frozenset):  # the order of a set differs between processes
        raise ConfigError(
            f"labels is a {type(labels).__name__}, expected a list of class names",
            hint='pass, for example, labels=["routine", "urgent"] or labels=range(3); name the column as target',
        )
    listed = tuple(labels)
    if len({str(label).strip() for label in listed}) != len(listed) or len(listed) < 2:
        raise ConfigError("labels must list two or more classes, each once")
    return listed
