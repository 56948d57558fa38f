"""Turn a dataset's rows into model inputs.

An error about a row is a ValueError, because it may quote data: a site sends the text of a FoedusError to the server.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
import torch
from torch import Tensor

from ....core.name_lookup import nearest
from ....errors import ConfigError
from .objectives import IGNORED
from .source import ModelSource

Row = Mapping[str, Any]
Example = dict[str, Tensor]

_TOKEN_INPUTS = ("input_ids", "attention_mask", "token_type_ids", "position_ids", "bbox", "global_attention_mask")
_OTHER_INPUTS = ("decoder_input_ids", "decoder_attention_mask", "pixel_values")
TARGET_COLUMNS = ("labels", "label")


@dataclass(frozen=True, eq=False)
class Encoder:
    """A function from one row to one example. It never looks at other rows. See ``huggingface_task``."""

    source: ModelSource
    text: Sequence[str]
    target: str | None
    max_length: int | None
    stored_names: Sequence[str] | None = None  # the dataset's own names for its integer labels
    keeps_numbers: bool = False  # the integers are the model's, whatever names a ClassLabel column has

    def __call__(self, row: Row) -> Example:
        if not isinstance(row, Mapping):
            raise ValueError(f"a row is a {type(row).__name__}, expected a mapping from column names to values")
        objective = self.source.objective
        if objective == "image-classification":
            example = {"pixel_values": _read_column(row, "pixel_values"), "labels": self._class_of(self._target(row))}
        elif "input_ids" in row:
            example = self._read_tokenized(row)
        elif objective == "classification":
            example = self._tokenize(*self._texts(row)) | {"labels": self._class_of(self._target(row))}
        elif objective == "token-classification":
            example = self._tokenize_words(row)
        elif objective == "causal-lm":
            column = "messages" if self.text[0] not in row and "messages" in row else self.text[0]
            is_chat = isinstance(_read_column(row, column), list | tuple | np.ndarray)
            example = self._tokenize_chat(row, column) if is_chat else self._tokenize_completion(row)
        else:
            labels = self._tokenize(text_target=_require_text(self._target(row), "the target"))["input_ids"]
            example = self._tokenize(*self._texts(row)) | {"labels": labels}
        return self._complete({key: torch.as_tensor(value) for key, value in example.items()})

    def _complete(self, example: Example) -> Example:
        """Add the inputs that follow from the others."""
        objective = self.source.objective
        if "input_ids" not in example:
            return example
        ids_T = example["input_ids"]
        if ids_T.ndim != 1 or not len(ids_T):
            raise ValueError(f"input_ids has shape {tuple(ids_T.shape)}, expected one sequence of at least one token")
        example |= {key: value.long() for key, value in example.items() if key != "pixel_values"}
        mask_T = example.setdefault("attention_mask", torch.ones_like(example["input_ids"]))
        if objective == "seq2seq" and "decoder_input_ids" not in example:
            example["decoder_input_ids"] = self.source.make_decoder_inputs(example["labels"])
        if objective in ("token-classification", "causal-lm"):
            labels_T = example.get("labels", example["input_ids"])
            if labels_T.shape != ids_T.shape:
                raise ValueError(
                    f"a row has {len(ids_T)} tokens and labels of shape {tuple(labels_T.shape)}, "
                    f"expected one label per token, with {IGNORED} for those that do not count"
                )
            virtual_V = labels_T.new_full((self.source.num_virtual_tokens,), IGNORED)
            example["labels"] = torch.cat([virtual_V, labels_T.masked_fill(mask_T == 0, IGNORED)])
        return example

    def _read_tokenized(self, row: Row) -> dict[str, Any]:
        objective = self.source.objective
        example = {key: row[key] for key in (*_TOKEN_INPUTS, *_OTHER_INPUTS) if key in row}
        if self.max_length is not None and len(example["input_ids"]) > self.max_length:
            raise ValueError(
                f"a tokenized row has {len(example['input_ids'])} tokens, more than max_length = {self.max_length}: "
                "truncate when you tokenize"
            )
        if objective == "classification":
            example["labels"] = self._class_of(self._target(row))
        elif objective == "token-classification":
            example["labels"] = [IGNORED if tag == IGNORED else self._class_of(tag) for tag in self._target(row)]
        elif objective == "seq2seq" or self.target or "labels" in row:
            example["labels"] = self._target(row)
        return example

    def _tokenize_words(self, row: Row) -> dict[str, Any]:
        """Label the first token of each word."""
        words, tags = _read_column(row, self.text[0]), self._target(row)
        if isinstance(words, str) or isinstance(tags, str) or len(words) != len(tags):
            raise ValueError(f"column {self.text[0]!r} must hold a list of words, and the target one label per word")
        encoded = self._tokenize([_require_text(word, "a word") for word in words], is_split_into_words=True)
        word_ids = encoded.word_ids()
        labels = [
            IGNORED if word in (None, previous) else self._class_of(tags[word])
            for previous, word in zip([None, *word_ids], word_ids, strict=False)
        ]
        return {**encoded, "labels": labels}

    def _tokenize_completion(self, row: Row) -> dict[str, Any]:
        """Train on the whole text or, if there is a target, on the target alone. Either ends with end-of-text."""
        tokenizer, limit = self._tokenizer, self._limit
        end = [] if tokenizer.eos_token_id is None else [tokenizer.eos_token_id]
        ids = tokenizer(self._texts(row)[0], verbose=False)["input_ids"]
        if len(ids) > 1 and ids[-1:] == end:
            ids = ids[:-1]
        if self.target is None:
            return {"input_ids": (ids + end)[:limit]}
        target = _require_text(self._target(row), "the target")
        answer = tokenizer(target, add_special_tokens=False, verbose=False)["input_ids"] + end
        return self._join(ids, answer)

    def _tokenize_chat(self, row: Row, column: str) -> dict[str, Any]:
        """Train on the whole conversation or, if there is a target, on the messages that it adds."""
        messages = _require_messages(row[column], f"column {column!r}")
        if self.target is None:
            return {"input_ids": self._apply_template(messages)[: self._limit]}
        target = self._target(row)
        added = [{"role": "assistant", "content": target}] if isinstance(target, str) else target
        ids = self._apply_template(messages + _require_messages(added, "the target"))
        num_prompt = len(self._apply_template(messages, add_generation_prompt=True))
        return self._join(ids[:num_prompt], ids[num_prompt:])

    def _apply_template(self, messages: list[Row], **options: Any) -> list[int]:
        if not self._tokenizer.chat_template:
            raise ConfigError(
                "the rows hold chat messages, but the tokenizer has no chat template",
                hint="use an instruction-tuned model, or pass a tokenizer whose chat_template is set",
            )
        return list(self._tokenizer.apply_chat_template(messages, return_dict=True, **options)["input_ids"])

    def _join(self, ids: list[int], answer: list[int]) -> dict[str, Any]:
        """Join a prompt and its answer. If they are too long, the prompt loses its beginning."""
        limit = self._limit
        answer = answer[: max(limit - len(ids), limit // 2)]
        start = int(ids[:1] == [self._tokenizer.bos_token_id])
        prompt = ids[:start] + ids[start + max(0, len(ids) + len(answer) - limit) :]
        return {"input_ids": prompt + answer, "labels": [IGNORED] * len(prompt) + answer}

    def _tokenize(self, *texts: Any, **options: Any) -> Any:
        return self._tokenizer(*texts, truncation=True, max_length=self._limit, **options)

    def _texts(self, row: Row) -> list[str]:
        return [_require_text(_read_column(row, column), f"column {column!r}") for column in self.text]

    def _target(self, row: Row) -> Any:
        return _read_column(row, self.target or next((name for name in TARGET_COLUMNS if name in row), "label"))

    def _class_of(self, label: Any) -> int:
        """Return the index of a label, given by name or by index. Names take precedence."""
        value = label.tolist() if hasattr(label, "tolist") else label
        if str(value) not in self._indices and isinstance(value, int | float) and float(value).is_integer():
            value = int(value)  # from a boolean, or a float such as 1.0
        if type(value) is int and self.stored_names and 0 <= value < len(self.stored_names):
            value = self.stored_names[value]
        if (index := self._indices.get(str(value).strip())) is not None:
            return index
        if isinstance(value, int) and 0 <= value < len(self._indices) and not self._has_numeric_names:
            return int(value)
        raise ValueError(
            f"the label {value!r} is not one of the task's labels ({', '.join(list(self._indices)[:20])}): "
            "correct or remove the row, or pass all labels as labels=[...] at every site"
        )

    @cached_property
    def _indices(self) -> dict[str, int]:
        """The index of each label by name. The labels True and 1.0 are also named "1"."""
        names = list(enumerate(self.source.class_names))
        values = [(index, name.tolist() if hasattr(name, "tolist") else name) for index, name in names]
        return {str(name).strip(): index for index, name in names} | {
            str(int(value)): index
            for index, value in values
            if isinstance(value, bool | float) and float(value).is_integer()
        }

    @cached_property
    def _has_numeric_names(self) -> bool:
        return any(name.isdecimal() for name in self._indices)

    @cached_property
    def _limit(self) -> int:
        positions = getattr(self.source.config, "max_position_embeddings", None) or -1
        if 0 < positions < (self.max_length or 0):
            raise ConfigError(f"max_length is {self.max_length}, but the model takes at most {positions} tokens")
        return self.max_length or self.source.max_length

    @property
    def _tokenizer(self) -> Any:
        if self.source.tokenizer is None:
            raise ConfigError(
                "the rows have no input_ids, and no tokenizer was found with the model",
                hint="pass tokenizer=, or tokenize the rows",
            )
        return self.source.tokenizer


def _read_column(row: Row, column: str) -> Any:
    if column not in row:
        raise ValueError(f"a row has no column {column!r}: {nearest(column, map(str, row))}")
    return row[column]


def _require_text(value: Any, subject: str) -> str:
    if not isinstance(value, str):
        raise ValueError(f"{subject} holds a {type(value).__name__}, expected text: correct or remove the row")
    return value


def _require_messages(value: Any, subject: str) -> list[Row]:
    messages = list(value) if isinstance(value, list | tuple | np.ndarray) else []
    if not messages or not all(isinstance(one, Mapping) and "role" in one for one in messages):
        raise ValueError(f'{subject} must hold messages with a "role" and a "content": correct or remove the row')
    return messages
