"""The server's part in the round that measures the columns. Shape suffixes: E extras, S the layers' buffers."""

from __future__ import annotations

from ...algorithms.interface import Vector
from ...algorithms.scaling.histograms import NUM_BINS
from ...algorithms.scaling.measuring_round import choose_scale
from ...core.notice import Notice
from ...models.modelfile import ModelFile

SCALE_ALARM = "scale_alarm"  # the code of the warning that pauses the run
_MAX_LISTED = 10


def settle_scale(model: ModelFile, extras_E: Vector) -> tuple[Vector, Notice]:
    """Return the scale for the aggregate of the sites' extras, which end with their histograms."""
    total = model.layout.num_columns
    scale_S, hidden = choose_scale(model.read_scale(), extras_E[-total * NUM_BINS :])
    if not hidden:
        return scale_S, Notice("scale_measured", f"Round 1 measured the centre and scale of {total} columns.", "info")
    listed = ", ".join(map(str, hidden[:_MAX_LISTED]))
    if len(hidden) > _MAX_LISTED:
        listed += ", …"
    text = (
        f"{len(hidden)} of {total} columns stay unscaled (indices {listed}). They are missing at most sites, the sites "
        "use different units, or there are too few records for the noise. Correct or remove them, or call the "
        "Standardize layer's fit method on public data."
    )
    return scale_S, Notice(SCALE_ALARM if 2 * len(hidden) > total else "scale_incomplete", text)
