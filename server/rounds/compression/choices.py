"""Automatic compression at the server: the sites' measured links go into the controller, and its changes are recorded.

The choices survive a restart. The measurements do not, so each codec stays until its link has been measured again.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from ....algorithms.compression.auto import (
    FULL,
    Ladder,
    build_download_ladder,
    build_ladder,
    build_upload_ladder,
    choose_codec,
    compute_budget,
    fit_to_ladder,
)
from ....algorithms.extras import build_update_layout
from ....plan import Compression
from ...federation import Federation
from ...flow_control.links import Direction
from ...monitoring.codec_changes import DOWNLOADS, UPLOADS, WORDS, find_codec, save_change
from ...monitoring.notice_sources.precision import WORDS_NOT_COMPRESSED
from ...notices import record_notice
from ...storage.records import Round, Run

_WORDS = {"bf16": "16-bit words", "int8": "8-bit words"}


def adapt_uploads(fed: Federation, run: Run, number: int, model_sha256: str, sites: Collection[str]) -> None:
    """Choose each site's codec for plain uploads from round ``number`` on, if the plan leaves that to the server."""
    if not run.plan.adapts_uploads:
        return
    ladder = build_upload_ladder(run.plan, build_update_layout(run.plan.algorithm, fed.layout(model_sha256), number))
    for site in sorted(sites):
        _adapt(fed, run, number, UPLOADS, ladder, [site])


def adapt_words(fed: Federation, run: Run, number: int, sizes: Mapping[str, int], sites: Collection[str]) -> str:
    """Return the codec whose word size suits the slowest of the sites. ``sizes`` has each codec's masked upload."""
    if min(sizes.values()) == sizes[FULL]:
        record_notice(fed, run.id, WORDS_NOT_COMPRESSED, number)
    if fed.runs.has_notice(run.id, "secagg_rounding"):  # this model's updates need more than 8 bits
        sizes = {codec: num_bytes for codec, num_bytes in sizes.items() if codec != "int8"}
    return _adapt(fed, run, number, WORDS, build_ladder(sizes), sites)


def adapt_downloads(fed: Federation, run: Run, round: Round) -> Compression | None:
    """Return the codec for the patch to a round's model, which suits the slowest site, or None for the exact model."""
    ladder, sites = build_download_ladder(run.plan, fed.layout(round.base_sha256)), fed.available_to(run)
    codec = _adapt(fed, run, round.number, DOWNLOADS, ladder, sites)
    return None if codec == FULL else Compression(name=codec)


def _adapt(fed: Federation, run: Run, number: int, kind: str, ladder: Ladder, sites: Collection[str]) -> str:
    """Choose the one codec that all of ``sites`` use for a kind of transfer, and record it if it has changed."""
    assert run.plan.compression is not None  # noqa: S101  (the plan says "auto")
    direction: Direction = "down" if kind == DOWNLOADS else "up"
    owner = next(iter(sites)) if kind == UPLOADS else ""
    current = find_codec(fed.runs.store, run.id, kind, owner) or FULL
    budget = compute_budget(run.plan.compression, ladder[FULL], fed.links.list_training_seconds(run.id))
    measured = {site: found for site in sites if (found := fed.links.list_throughputs(site, direction))}
    wanted = [choose_codec(ladder, current, throughputs, budget) for throughputs in measured.values()]
    codec = min(wanted, key=ladder.__getitem__, default=fit_to_ladder(ladder, current))
    if codec == current:
        return codec
    text = _describe_choice(kind, owner, codec)
    if current not in ladder:
        text += f", because this run can no longer use {_WORDS[current] if kind == WORDS else current}"
    else:
        rate, slowest = min((throughputs[-1], site) for site, throughputs in measured.items())
        text += (
            f": {'its link' if owner else f'the slowest link, of {slowest},'} carries {rate * 8e-6:,.1f} Mbit/s, "
            f"so full precision takes {ladder[FULL] / rate:,.1f} s, and the budget is {budget:,.1f} s"
        )
    save_change(fed.runs.store, run.id, number, kind, owner, codec, text)
    fed.feed.publish("notice_recorded", run=run.id, round=number, detail=text)
    return codec


def _describe_choice(kind: str, site: str, codec: str) -> str:
    subject = {UPLOADS: f"uploads of {site}", WORDS: "masked uploads", DOWNLOADS: "downloads"}[kind]
    if codec == FULL:
        return f"{subject} return to full precision"
    return f"{subject} use {_WORDS[codec] if kind == WORDS else codec}"
