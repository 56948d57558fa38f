"""Sign flipping and inner product manipulation (IPM) attacks."""

from __future__ import annotations

from .knowledge import Knowledge, Reals


def sign_flip(known: Knowledge) -> Reals:
    """Negate the attackers' own update, or the honest mean if they have none (Li et al. 2019, "RSA").

    With f attackers among n sites, the mean shrinks by the factor 1 - 2f/n.
    """
    return -(known.mean if known.own_D is None else known.own_D)


def inner_product_manipulation(known: Knowledge, *, epsilon: float = 0.1) -> Reals:
    """Return -ε times the honest mean (Xie, Koyejo and Gupta 2020, "Fall of Empires").

    The goal is a negative inner product between the aggregate and the honest mean. For small ε the update is near the
    origin, so Krum and the medians accept it if honest updates have high variance. Reversing the mean takes
    ε > (n - f) / f, with f attackers among n sites.
    """
    return -epsilon * known.mean
