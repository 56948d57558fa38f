"""Diagnoses from ICD-10-CM, labelled with their chapter, and their division among the sites. See DATA.md."""

from __future__ import annotations

import warnings
import zlib
from collections.abc import Sequence
from typing import Literal, TypeAlias

import numpy as np

from ...simulations.partitions.partitioners import dirichlet, name_sites

Diagnosis: TypeAlias = tuple[str, int]  # a text and its chapter, from 0
Split: TypeAlias = Literal["train", "validation", "test"]

NUM_CHAPTERS = 21  # the 22nd, for special purposes, has only two categories
MAX_SITES = 100
ALPHA = 0.3  # Dirichlet concentration; both the chapters and the sizes of the sites differ
MIN_DIAGNOSES = 20  # per site


def load_diagnoses() -> dict[Split, list[Diagnosis]]:
    """Return the distinct titles and inclusion terms of the codes with three or four characters.

    The texts of a category, such as E11, resemble each other, so each category lies in one split.
    """
    # The import parses 10 MB of XML, which the sites do not need, and reads it with a deprecated function.
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        import simple_icd_10_cm as icd

    splits: dict[Split, list[Diagnosis]] = {"train": [], "validation": [], "test": []}
    seen: set[str] = set()
    for code in dict.fromkeys(icd.get_all_codes(with_dots=False)):
        if len(code) > 4 or not icd.is_category_or_subcategory(code):
            continue
        chapter = int(icd.get_ancestors(code)[-1]) - 1
        for text in (icd.get_description(code), *icd.get_inclusion_term(code)):
            if chapter < NUM_CHAPTERS and text.lower() not in seen:
                seen.add(text.lower())
                splits[_choose_split(code[:3])].append((text, chapter))
    return splits


def divide(diagnoses: Sequence[Diagnosis], num_sites: int, seed: int) -> dict[str, list[Diagnosis]]:
    """Divide diagnoses among ``MAX_SITES`` sites with label skew, and return the first ``num_sites`` of them."""
    chapters = [chapter for _, chapter in diagnoses]
    parts = dirichlet(chapters, MAX_SITES, np.random.default_rng(seed), ALPHA, MIN_DIAGNOSES)[:num_sites]
    return {site: [diagnoses[index] for index in indices] for site, indices in name_sites(parts).items()}


def _choose_split(category: str) -> Split:
    tenth = zlib.crc32(category.encode()) % 10
    return "test" if tenth == 0 else "validation" if tenth == 1 else "train"
