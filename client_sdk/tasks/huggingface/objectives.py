"""Training objectives: the model class, per-example loss and default metrics of each."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch import Tensor
from torch.nn import functional

from ....metrics.labels import TOKENS_PER_EXAMPLE
from ...losses import CausalLMLoss, ClassificationLoss, PerExampleLoss, TokenClassificationLoss, predict
from ..batchwise_metrics import BatchwiseMetrics

ObjectiveName = Literal["classification", "image-classification", "token-classification", "causal-lm", "seq2seq"]

IGNORED = -100  # label of tokens that do not count, as in transformers


@dataclass(frozen=True)
class LabelMetrics(BatchwiseMetrics[Tensor, dict[str, float]]):
    """The fraction of examples, or of labelled tokens, whose most likely class is the label.

    Attributes:
        tokens: Also report the number of labelled tokens per example, by which the server weights the sites.
        perplexity: Also report the perplexity over all target tokens, each predicted from the true tokens before it.
        shift: Whether the logits at one position predict the next.
    """

    tokens: bool = True
    perplexity: bool = False
    shift: bool = False

    def list_means(self) -> Sequence[str]:
        """Declare the accuracy a mean. As in the private loss, every sequence then counts equally."""
        return ("accuracy",)

    def measure_batch(self, model: Any, batch: Any) -> Tensor:
        """Return the number of correct predictions, the total cross-entropy, and the numbers of labels and examples."""
        logits, labels = predict(model, batch)
        if self.shift:
            logits, labels = logits[:, :-1], labels[:, 1:]
        logits_NC, labels_N = logits.flatten(0, -2), labels.flatten()
        nats = functional.cross_entropy(logits_NC, labels_N, ignore_index=IGNORED, reduction="sum")
        correct, count = (logits_NC.argmax(1) == labels_N).sum(), (labels_N != IGNORED).sum()
        return torch.stack([correct, nats, count, count.new_tensor(len(labels))]).cpu()

    def combine(self, parts: Sequence[Tensor], _model: Any, _batches: Iterable[Any]) -> dict[str, float]:
        """Return the metrics of all batches."""
        correct, nats, count, size = sum(parts, torch.zeros(4, dtype=torch.float64))
        found = {"accuracy": float(correct / count)} | (
            {TOKENS_PER_EXAMPLE: float(count / size)} if self.tokens else {}
        )
        return found | {"perplexity": float((nats / count).exp())} if self.perplexity else found


measure_accuracy = LabelMetrics(tokens=False)
measure_targets = LabelMetrics(perplexity=True)
measure_next_tokens = LabelMetrics(perplexity=True, shift=True)


@dataclass(frozen=True, slots=True)
class Objective:
    """The parts of a task that follow from its objective.

    Attributes:
        auto_class: Name of the transformers class that loads a model for it.
        peft_task: The ``task_type`` of a peft config.
        loss: The per-example loss.
        metrics: The default metrics.
        has_classes: Whether the model has a head with one output per label.
        batch_limit: Default number of examples in a forward pass of evaluation or DP-SGD. A language model's logits
            take length × vocabulary values per example.
    """

    auto_class: str
    peft_task: str | None
    loss: PerExampleLoss
    metrics: Callable[[Any, Iterable[Any]], dict[str, float]]
    has_classes: bool = True
    batch_limit: int = 32


OBJECTIVES: dict[ObjectiveName, Objective] = {
    "classification": Objective(
        "AutoModelForSequenceClassification", "SEQ_CLS", ClassificationLoss(), measure_accuracy
    ),
    "image-classification": Objective("AutoModelForImageClassification", None, ClassificationLoss(), measure_accuracy),
    "token-classification": Objective(
        "AutoModelForTokenClassification", "TOKEN_CLS", TokenClassificationLoss(), LabelMetrics()
    ),
    "causal-lm": Objective("AutoModelForCausalLM", "CAUSAL_LM", CausalLMLoss(), measure_next_tokens, False, 8),
    "seq2seq": Objective("AutoModelForSeq2SeqLM", "SEQ_2_SEQ_LM", TokenClassificationLoss(), measure_targets, False, 8),
}
