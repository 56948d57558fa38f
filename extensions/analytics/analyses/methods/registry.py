"""The methods that a query can name."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from .boosted_trees import BoostedTrees
from .cox import Cox
from .crosstab import Crosstab
from .kaplan_meier import KaplanMeier
from .linear import Linear
from .logistic import Logistic
from .poisson import Poisson
from .summary import Summary

Analysis = Annotated[
    Summary | Crosstab | KaplanMeier | Linear | Logistic | Poisson | Cox | BoostedTrees, Field(discriminator="method")
]
