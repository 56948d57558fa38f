"""Write a model in XGBoost's JSON format."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any

import numpy as np

from .....columns.dictionary import Variable
from .ensemble import LEAF_SCALE, Ensemble, decode_splits
from .growing import Growth, Tree
from .quantiles import MAX_FLOAT32, from_keys

FORMAT_VERSION = (2, 1, 0)
NO_PARENT = 2**31 - 1


def export_model(
    ensemble: Ensemble, trees: Sequence[Tree], variables: Mapping[str, Variable], growth: Growth, max_bins: int
) -> str:
    """Return the model.

    It has three attributes in JSON: the predictors' "categories" and "units", and the training "parameters" under
    XGBoost's names.
    """
    objective = ensemble.objective
    categories = {name: list(one.categories) for name, one in variables.items() if one.categories}
    units = {name: one.unit for name, one in variables.items() if one.unit}
    parameters = {
        "max_depth": ensemble.depth,
        "learning_rate": growth.learning_rate,
        "reg_lambda": growth.reg_lambda,
        "min_child_weight": growth.min_child_weight,
        "max_bin": max_bins,
    }
    model = {
        "gbtree_model_param": {"num_parallel_tree": "1", "num_trees": str(len(trees))},
        "iteration_indptr": list(range(len(trees) + 1)),
        "tree_info": [0] * len(trees),
        "trees": [_export_tree(tree, ensemble) | {"id": index} for index, tree in enumerate(trees)],
    }
    # XGBoost 3.2 measures the names in a frame in characters and those in a model in bytes, so only ASCII ones match.
    if categories and all(name.isascii() for names in categories.values() for name in names):
        model["cats"] = _export_categories([categories.get(name, []) for name in variables])
    learner = {
        "attributes": {
            "categories": json.dumps(categories),
            "units": json.dumps(units),
            "parameters": json.dumps(parameters),
        },
        "feature_names": list(variables),
        "feature_types": ["c" if one.categories else "float" for one in variables.values()],
        "gradient_booster": {"name": "gbtree", "model": model},
        "learner_model_param": {
            "base_score": f"{objective.predict(np.zeros(1, np.int64))[0]:.8E}",
            "num_class": "0",
            "num_feature": str(len(variables)),
            "num_target": "1",
        },
        "objective": {
            "name": "binary:logistic" if objective.is_binary else "reg:squarederror",
            "reg_loss_param": {"scale_pos_weight": "1"},
        },
    }
    # XGBoost does not decode \u escapes.
    return json.dumps({"learner": learner, "version": FORMAT_VERSION}, separators=(",", ":"), ensure_ascii=False)


def _export_tree(tree: Tree, ensemble: Ensemble) -> dict[str, Any]:
    binning, scale = ensemble.binning, ensemble.objective.scale
    codes = np.concatenate([tree.splits, np.zeros_like(tree.leaves)])
    features, rules, is_missing_left = decode_splits(codes)
    inner = np.flatnonzero(codes)
    nodes = np.concatenate([[0], np.column_stack([2 * inner + 1, 2 * inner + 2]).ravel()])
    values = tree.values[nodes] * (scale / LEAF_SCALE)
    conditions, is_inner = values.copy(), codes[nodes] > 0
    sets: dict[int, list[int]] = {}
    for index in np.flatnonzero(is_inner).tolist():
        feature, rule = features[nodes[index]], rules[nodes[index]]
        table = binning.tables[feature]
        if binning.is_category[feature]:
            conditions[index], sets[index] = 0.0, np.flatnonzero((rule >> table) % 2).tolist()
        else:
            conditions[index] = from_keys(table)[rule - 1] if rule else -MAX_FLOAT32
    sizes = [len(members) for members in sets.values()]
    return {
        "tree_param": {
            "num_deleted": "0",
            "num_feature": str(len(binning.tables)),
            "num_nodes": str(len(nodes)),
            "size_leaf_vector": "1",
        },
        "left_children": np.where(is_inner, np.searchsorted(nodes, 2 * nodes + 1), -1).tolist(),
        "right_children": np.where(is_inner, np.searchsorted(nodes, 2 * nodes + 2), -1).tolist(),
        "parents": [NO_PARENT, *np.searchsorted(nodes, (nodes[1:] - 1) // 2).tolist()],
        "split_indices": features[nodes].tolist(),
        "split_conditions": _shorten(conditions),
        "split_type": [int(index in sets) for index in range(len(nodes))],
        "default_left": is_missing_left[nodes].astype(int).tolist(),
        "base_weights": _shorten(values),
        "loss_changes": _shorten(np.pad(tree.gains, (0, len(tree.leaves)))[nodes] * scale**2),
        "sum_hessian": _shorten(tree.covers[nodes]),
        "categories": [member for members in sets.values() for member in members],
        "categories_nodes": list(sets),
        "categories_segments": list(accumulate(sizes, initial=0))[:-1],
        "categories_sizes": sizes,
    }


def _export_categories(categories: list[list[str]]) -> dict[str, Any]:
    """Name the categories, so that XGBoost 3.1 and later recode a frame that lists them in another order."""
    return {
        "enc": [
            {
                "offsets": list(accumulate(map(len, names), initial=0)) if names else [],
                "values": list("".join(names).encode()),
            }
            for names in categories
        ],
        "feature_segments": list(accumulate(map(len, categories), initial=0)),
        "sorted_idx": [index for names in categories for index in sorted(range(len(names)), key=names.__getitem__)],
    }


def _shorten(values: Any) -> list[float]:
    """Return the shortest decimals that round to the same float32 numbers."""
    return [float(str(value)) for value in np.clip(values, -MAX_FLOAT32, MAX_FLOAT32).astype(np.float32)]
