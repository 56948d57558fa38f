"""Settle what a run trains and whether it can learn, from the sites' reviews before its first round."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from pathlib import Path

from ...errors import ConfigError
from ...models.head_only import freeze_body
from ...models.modelfile import Model, ModelFile, write_model
from ...planning.layers import choose_layers, describe_head_only, watches_noise
from ...planning.noise_limit import check_noise, measure_model
from ...protos.messages import LayerReport
from ..federation import Federation
from ..notices import record_notice
from ..storage.bases import SplitModel, scratch_files, split_model
from ..storage.blobs import WrittenFile
from ..storage.records import Run
from ..studies.proposals import propose_run
from ..studies.review import list_reviews


def awaits_choice(fed: Federation, run: Run) -> bool:
    """Return whether ``settle_layers`` applies to a run without a round."""
    return watches_noise(run.plan, fed.layout(run.initial_sha256))


async def settle_layers(fed: Federation, run: Run, sites: Collection[str]) -> None:
    """Freeze the model's body if ``sites`` ask for that, and have the run reviewed again.

    Raises:
        ConfigError: The plan asks for the head, and the sites have found none.
    """
    reviews = list_reviews(fed, run.id)
    reports = {site: reviews[site].layers if site in reviews else LayerReport() for site in sites}
    if head := choose_layers(run.plan, reports):
        await _train_only_head(fed, run, head)


def enforce_noise_limit(fed: Federation, run: Run, sites: Collection[str]) -> None:
    """Raise ConfigError if a run without a round would spend budgets although the noise drowns its gradients."""
    reviews = {site: review for site, review in list_reviews(fed, run.id).items() if site in sites}
    sizes = [reviews[site].training_size if site in reviews else 0 for site in sites]
    warning = check_noise(run.plan, measure_model(fed.layout(run.initial_sha256)), sizes)
    if warning is None:
        return
    if any(review.has_budget for review in reviews.values()) and not run.plan.ignores_noise_limit:
        raise ConfigError(f"the run is refused, and nothing was charged. {warning.text}")
    record_notice(fed, run.id, warning)


async def _train_only_head(fed: Federation, run: Run, head: str) -> None:
    file = fed.model_file(run.initial_sha256)
    base_state = fed.studies.find_base_state(run.id)
    model = await asyncio.to_thread(_freeze, file, base_state, head)
    with scratch_files(fed.blobs, f"{run.id}-head") as path, fed.blobs.pin() as pins:
        split = await asyncio.to_thread(_split, model, path)
        base = await split.add(pins)
        plan = fed.runs.find(run.id).stated_plan  # it may have been amended meanwhile
        notice = describe_head_only(plan, file.layout, head)
        fed.runs.replace_start(run.id, plan.with_only_head(), split.model.sha256, base, model.layout.base_state, notice)
    fed.feed.publish("notice_recorded", run=run.id, detail=notice.text)
    propose_run(fed, run.id)


def _freeze(file: ModelFile, base_state: str, head: str) -> Model:
    return freeze_body(file.read().with_base_state(base_state), head)


def _split(model: Model, path: Path) -> SplitModel:
    written = write_model(path, model.with_base_state(""))  # stored files have none
    return split_model(WrittenFile(path, written.digest()))
