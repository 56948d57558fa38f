"""A site's review as the parties of an earlier level can use it."""

from __future__ import annotations

from dataclasses import replace

from ..models.structure import OTHER_HEAD
from .levels import LEVELS, Level
from .messages import StudyReview


def fit_review(review: StudyReview, level: Level) -> StudyReview:
    """Return the review without a head that sites of this level would not find."""
    if LEVELS[level].has_other_heads or not OTHER_HEAD.search(review.structure):
        return review
    return replace(review, structure=OTHER_HEAD.sub("", review.structure), layers=replace(review.layers, head=""))
