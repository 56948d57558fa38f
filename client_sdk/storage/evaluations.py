"""Store DP and securely aggregated evaluation results, so that a repeated request costs no further privacy."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field

from ...core.files import private_folder, remove_path, storage_errors, write_private
from ...core.recency import mark_newest, sort_oldest_first
from ...errors import Corrupt
from ...protos.bounds import require_digest
from .home import SiteHome

MAX_KEPT = 256  # an older result is evaluated and charged again if the server still asks for it


@dataclass(frozen=True, slots=True)
class StoredEvaluation:
    """One result.

    Attributes:
        pooled: The metrics for secure aggregation; none if they are sent unmasked.
        min_sites: The fewest sites with which they may be aggregated, besides the policy's general limits.
        task: The evaluated task, whose limits apply. Empty in a result that was stored without it.
        counts: The encoded counts of the pooled metrics, if the task has them and the policy allows them.
        overlaps: Whether the site reports that it has trained on some of the evaluated records.
        privacy_json: The private evaluation that the site has chosen, if the plan has none.
        omitted: The private metrics that would have been wrong, each with the code of its reason.
        needs_strict_sum: Whether only the masks protect the result, so that its sum needs the policy's strict limits.
    """

    run: str
    round: int
    num_examples: int
    metrics: dict[str, float]
    pooled: list[str]
    min_sites: int = 0
    task: str = ""
    counts: str = ""
    overlaps: bool = False
    privacy_json: str = ""
    omitted: dict[str, str] = field(default_factory=dict)
    needs_strict_sum: bool = True


class EvaluationStore:
    """One file per result, named by the digest of its request."""

    def __init__(self, home: SiteHome) -> None:
        self._folder = home.sums / "evaluations"

    def find(self, request_sha256: str) -> StoredEvaluation | None:
        """Return the stored result of a request, if any."""
        path = self._folder / f"{require_digest(request_sha256, 'the evaluation request')}.json"
        try:
            with storage_errors(f"reading {path}"):
                return StoredEvaluation(**json.loads(path.read_bytes())) if path.exists() else None
        except (ValueError, TypeError) as error:
            raise Corrupt(f"{path} is not an evaluation result", hint="delete it to evaluate again") from error

    def has_round(self, run: str, round: int) -> bool:
        """Return whether any request of a round has a result."""
        results = filter(None, (self.find(path.stem) for path in self._folder.glob("[!.]*.json")))
        return any((result.run, result.round) == (run, round) for result in results)

    def put(self, request_sha256: str, result: StoredEvaluation) -> None:
        """Store a result durably. Call this before any part of it leaves the site."""
        with storage_errors(f"pruning {self._folder}"):
            kept = sort_oldest_first(private_folder(self._folder).iterdir())
            for old in kept[:-MAX_KEPT]:
                remove_path(old)
        write_private(path := self._folder / f"{request_sha256}.json", json.dumps(asdict(result)))
        mark_newest(path, kept)
