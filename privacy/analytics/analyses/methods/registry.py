"""The methods that a query can name."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from .cox import Cox
from .linear import Linear
from .logistic import Logistic
from .poisson import Poisson

Analysis = Annotated[Linear | Logistic | Poisson | Cox, Field(discriminator="method")]
