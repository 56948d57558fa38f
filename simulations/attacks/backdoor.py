"""The model replacement backdoor attack (Bagdasaryan et al. 2020)."""

from __future__ import annotations

from ...errors import ConfigError
from .knowledge import Knowledge, Reals


def scaled_backdoor(known: Knowledge, *, learning_rate: float = 1.0) -> Reals:
    """Scale the poisoned update by n / (ηA), so that it replaces the global model in one round.

    The server applies η/n times the sum of the n updates, so the A attackers contribute exactly their own update, while
    the honest updates cancel near convergence. The attack targets the mean and is defeated by norm bounds.

    Args:
        known: The attackers' knowledge, with the poisoned update as ``own_D``.
        learning_rate: The server learning rate η.
    """
    if known.own_D is None:
        raise ConfigError("a scaled backdoor needs the attackers' own update", hint="pass own_D")
    if not learning_rate > 0:
        raise ConfigError(f"the server's learning rate is {learning_rate}, expected more than 0")
    return known.n / (learning_rate * known.num_attackers) * known.own_D
