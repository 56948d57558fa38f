"""Tensor-parallel plans, either declared by the task or inferred from common transformer layer names.

A ``colwise`` layer shards its output features, and the following ``rowwise`` layer all-reduces its output, so each rank
works on its own heads or hidden units (Megatron-LM, Shoeybi et al. 2019). ``vocabulary`` shards an embedding or output
head over the vocabulary. ``sequence`` makes a norm layer sequence-parallel, or shards any other module's output along
the sequence (Korthikanti et al. 2022).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from fnmatch import fnmatchcase

from torch import nn

from ....errors import ConfigError
from ...tasks.torch_task import TensorStyle

TensorPlan = Mapping[str, TensorStyle]

# (colwise names, rowwise names): a parent module must have all of the first and one of the second.
_ATTENTION = (
    (("q", "k", "v"), ("o", "out")),
    (("q_proj", "k_proj", "v_proj"), ("o_proj", "out_proj")),
    (("query", "key", "value"), ("output", "out")),
    (("wq", "wk", "wv"), ("wo",)),
)
_FEED_FORWARD = (
    (("gate_proj", "up_proj"), ("down_proj",)),
    (("gate", "up"), ("down",)),
    (("up_proj",), ("down_proj",)),
    (("up",), ("down",)),
    (("fc1",), ("fc2",)),
    (("w1", "w3"), ("w2",)),
    (("c_fc",), ("c_proj",)),
    (("linear1",), ("linear2",)),
    (("lin1",), ("lin2",)),
)
_EMBEDDINGS = frozenset(
    {"embed_tokens", "tok_embeddings", "token_embedding", "token", "tokens", "wte", "word_embeddings"}
)
_COLWISE: TensorStyle = "colwise"
_HEADS = frozenset({"head", "lm_head", "output", "unembed"})


def resolve_tp_plan(model: nn.Module, patterns: Mapping[str, TensorStyle], tp: int) -> dict[str, TensorStyle]:
    """Expand the task's glob patterns into a style per module.

    Raises:
        ConfigError: If a pattern matches nothing, or a layer cannot be sharded over ``tp`` ranks.
    """
    plan: dict[str, TensorStyle] = {}
    modules = dict(model.named_modules())
    for pattern, style in patterns.items():
        matches = [name for name in modules if fnmatchcase(name, pattern)]
        if not matches:
            raise ConfigError(f"the task's tensor_parallel pattern {pattern!r} matches no module of its model")
        for name in matches:
            plan.setdefault(name, style)
    for name, style in plan.items():
        problem = _check_style(modules[name], style, tp)
        if problem:
            raise ConfigError(
                f"module {name!r} cannot use the tensor-parallel style {style!r} with tp = {tp}: {problem}"
            )
    return plan


def infer_tp_plans(model: nn.Module, tp: int) -> Iterator[dict[str, TensorStyle]]:
    """Yield candidate plans from common layer names, first with sharded attention and then without."""
    vocabulary = _match_vocabulary(model, tp)
    feed_forward = _match_pairs(model, _FEED_FORWARD, tp)
    attention = _match_pairs(model, _ATTENTION, tp)
    if attention:
        yield {**vocabulary, **feed_forward, **attention}
    if feed_forward or vocabulary:
        yield {**vocabulary, **feed_forward}


def unwrap_adapter(module: nn.Module) -> nn.Module:
    """Return the base layer of a PEFT adapter, or the module itself."""
    base = getattr(module, "base_layer", None)
    return base if isinstance(base, nn.Module) else module


def _match_pairs(
    model: nn.Module, families: tuple[tuple[tuple[str, ...], tuple[str, ...]], ...], tp: int
) -> dict[str, TensorStyle]:
    plan: dict[str, TensorStyle] = {}
    for prefix, parent in model.named_modules():
        children = dict(parent.named_children())
        for colwise, rowwise in families:
            last = [name for name in rowwise if name in children]
            if not last or not all(name in children for name in colwise) or not _divides_heads(parent, tp):
                continue
            styles: dict[str, TensorStyle] = {**dict.fromkeys(colwise, _COLWISE), last[0]: "rowwise"}
            if any(_check_style(children[name], style, tp) for name, style in styles.items()):
                continue
            dot = f"{prefix}." if prefix else ""
            plan.update((f"{dot}{name}", style) for name, style in styles.items())
            break
    return plan


def _match_vocabulary(model: nn.Module, tp: int) -> dict[str, TensorStyle]:
    plan: dict[str, TensorStyle] = {}
    for name, module in model.named_modules():
        last = name.rpartition(".")[2]
        is_embedding = isinstance(module, nn.Embedding) and last in _EMBEDDINGS
        is_head = isinstance(module, nn.Linear) and last in _HEADS and "." not in name
        if (is_embedding or is_head) and _check_style(module, "vocabulary", tp) is None:
            plan[name] = "vocabulary"
    return plan


def _divides_heads(parent: nn.Module, tp: int) -> bool:
    counts = (
        getattr(parent, name, None)
        for name in ("num_heads", "n_heads", "n_head", "num_attention_heads", "num_key_value_heads")
    )
    return all(count % tp == 0 for count in counts if isinstance(count, int))


def _check_style(module: nn.Module, style: TensorStyle, tp: int) -> str | None:
    """Return the reason why a module cannot use a style, or None if it can."""
    layer = unwrap_adapter(module)
    if style == "sequence":
        return None
    if style == "vocabulary":
        if not isinstance(layer, nn.Linear | nn.Embedding):
            return f"it is a {type(layer).__name__}, not an embedding or a linear layer"
        size = layer.out_features if isinstance(layer, nn.Linear) else layer.num_embeddings
        return None if size >= tp else f"its vocabulary of {size} is smaller than tp"
    if not isinstance(layer, nn.Linear):
        return f"it is a {type(layer).__name__}, not a linear layer"
    features = layer.out_features if style == "colwise" else layer.in_features
    return None if features % tp == 0 else f"{features} features cannot be divided evenly"
