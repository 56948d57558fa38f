"""Moved to storage."""

from ..federation import Federation
from ..storage import best_models


def upgrade_best_models(fed: Federation) -> None:
    best_models.upgrade_best_models(fed.runs, fed.rounds)
