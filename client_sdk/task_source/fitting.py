"""Search a task's source for lines that seem to fit something to the site's table, which ε does not cover.

This is a text search. It can miss such a line or quote a harmless one, so its results never stop a task.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from .snapshot import TaskCode

MAX_QUOTES = 12
MAX_QUOTE_LENGTH = 160

_SCALING = r"""
    (Standard|MinMax|MaxAbs|Robust)Scaler\( | Imputer\( | (Quantile|Power)Transformer\( | (scaler|imputer)\.fit
    | \.(nan)?(std|median|quantile|percentile)\( | \b(nanmean|zscore)\( | fillna\(.*\.(mean|mode)\(
    | \.(mean|min|max)\((\w+,\ )?(axis=|dim=)?0
"""
_VOCABULARY = r"""
    \b(Label|OneHot|Ordinal|Target)Encoder\((?!categories=) | (Count|Tfidf)Vectorizer\((?!vocabulary=)
    | \b(get_dummies|factorize|build_vocab\w*|most_common|unique|train_(new_)?from_iterator)\( | \.cat\.codes
    | (sorted|enumerate)\(set\(
"""
_COUNTS = r"\b(bincount|value_counts|compute_class_weight|Counter)\("
_OTHER = r"\b(fit_transform|fit_resample|PCA|TruncatedSVD|SelectKBest|KBinsDiscretizer|qcut)\("
_REMEDIES = {
    _SCALING: "return the raw columns, and put foedus.Standardize first in the model",
    _VOCABULARY: "use a public list of the values, or hash them",
    _COUNTS: "use public counts or class weights",
    _OTHER: "fit it to public data",
}


def quote_fitting(code: TaskCode) -> list[str]:
    """Return each suspect line with its place and its remedy. The texts are not escaped."""
    quotes: list[str] = []
    for path, file in code.files.items():
        if file.content:
            quotes += _search(path.name, file.content)
    if len(quotes) > MAX_QUOTES:
        return [*quotes[:MAX_QUOTES], f"Further lines like these: {len(quotes) - MAX_QUOTES}."]
    return quotes


def _search(name: str, source: bytes) -> Iterator[str]:
    for number, raw in enumerate(source.splitlines(), 1):
        line = raw.decode(errors="replace").strip()
        if line.startswith("#"):
            continue
        for pattern, remedy in _REMEDIES.items():
            if re.search(pattern, line, re.VERBOSE):
                yield f"{name}, line {number}: `{line[:MAX_QUOTE_LENGTH]}`. If this reads the site's table, {remedy}."
                break
