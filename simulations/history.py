"""What a simulated run came to: one row a round."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

from ..errors import ConfigError
from ..modelfile import Model

if TYPE_CHECKING:
    import pandas as pd

    from ..server.storage.records import Notice


@dataclass(frozen=True, slots=True, kw_only=True)
class Round:
    """One round.

    Attributes:
        number: from 1.
        seconds: simulated time from the beginning of the run to the end of the round; 0 where no clock is simulated.
        num_bytes: what all lines have carried until then, both ways; 0 likewise.
        metrics: of its model on held-out examples; empty where it was not evaluated.
    """

    number: int
    seconds: float = 0.0
    num_bytes: int = 0
    metrics: Mapping[str, float]


@dataclass(frozen=True, slots=True, kw_only=True)
class History:
    """All rounds, the model after the last, and notices such as the direction of the metric."""

    rounds: tuple[Round, ...]
    model: Model
    notices: tuple[Notice, ...] = ()

    def curve(self, metric: str, over: Literal["round", "seconds"] = "round") -> list[tuple[float, float]]:
        """(round or seconds, value) for every round in which the metric was measured."""
        return [
            (round.number if over == "round" else round.seconds, round.metrics[metric])
            for round in self.rounds
            if metric in round.metrics
        ]

    def frame(self) -> pd.DataFrame:
        """The rounds as a pandas DataFrame: a row each, a column for each metric.

        Raises:
            ConfigError: pandas is not installed.
        """
        try:
            import pandas as pd
        except ModuleNotFoundError:
            raise ConfigError(
                "a DataFrame needs the package pandas", hint="pip install pandas, or read history.rounds"
            ) from None
        return pd.DataFrame(
            {
                "round": round.number,
                "seconds": round.seconds,
                "num_bytes": round.num_bytes,
                **round.metrics,
            }
            for round in self.rounds
        )
