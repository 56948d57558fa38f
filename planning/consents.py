"""The exposures that a site accepts only by setting a key of its ``policy.toml``."""

from __future__ import annotations

from dataclasses import dataclass

GOSSIP = "gossip"  # the exposure of a model to peers, which the approval of a study can accept
PLAIN = "plain"  # likewise, that of a noisy update to the server
NO_DP = "no-dp"  # likewise, that of an update without noise in a small sum or in a committee's result


@dataclass(frozen=True, slots=True)
class Consent:
    """A key with which a strict site accepts an exposure. Any value other than the default or false gives it.

    Attributes:
        key: The dotted key.
        exposure: What the site accepts, as a short phrase.
        risk: One sentence for administrators.
        replaced_by_dp_sgd: Whether DP-SGD with a budget makes the key unnecessary.
        voids_profile: Whether the claims of the profiles "secure" and "competitors" fail with it.
        makes_strict: Whether setting the key gives a lenient site the strict limits.
    """

    key: str
    exposure: str
    risk: str
    replaced_by_dp_sgd: bool = False
    voids_profile: bool = False
    makes_strict: bool = False

    @property
    def name(self) -> str:
        """The key without its table."""
        return self.key.rpartition(".")[2]


EXPOSURE = Consent(
    "committee.allow_exposure",
    "committee results that expose an update",
    "Krum's result is one site's update, and a result of few sites can show part of one.",
    replaced_by_dp_sgd=True,
    voids_profile=True,
)
UNEQUAL_RULE_WEIGHTS = Consent(
    "committee.allow_unequal_weights",
    "a committee's unequal weights",
    "Public weights can show which site sent a value.",
    replaced_by_dp_sgd=True,
)
MIXED_MODELS = Consent(
    "secure.mixed_models",
    "asynchronous rounds",
    "A malicious server can choose the other sites' models so that one update stands out. Under DP-SGD, the approval "
    "of a study can give this consent instead.",
    voids_profile=True,
    makes_strict=True,
)
REPEAT_STARTS = Consent(
    "secure.repeat_starts",
    "further runs from the same model",
    "The difference of two sums can reveal an update.",
    replaced_by_dp_sgd=True,
)
CONSENTS = (
    EXPOSURE,
    UNEQUAL_RULE_WEIGHTS,
    MIXED_MODELS,
    REPEAT_STARTS,
    Consent(
        "secure.trainings_per_model",
        "a retry after a round that aborted after unmasking",
        "A malicious server can fake the abort, and compare sums that no single site sees together.",
        replaced_by_dp_sgd=True,
        voids_profile=True,
        makes_strict=True,
    ),
    Consent(
        "secure.example_weights",
        "masked sums weighted by example counts or staleness",
        "Such weights can reveal an update. Without consent, the run uses equal weights.",
        replaced_by_dp_sgd=True,
        voids_profile=True,
        makes_strict=True,
    ),
    Consent(
        "secure.shared_noise",
        "DP-SGD with shared noise",
        "The site's ε then depends on secure aggregation and on the other sites. Lenient sites need this key too.",
    ),
    Consent(
        "secure.optimizer_state",
        "optimizer state that is kept between rounds",
        "A malicious server can isolate the part of an update that comes from that state.",
    ),
    Consent(
        "secure.error_feedback",
        "error feedback for 8- and 16-bit masked updates",
        "A malicious server can isolate the residual. Without consent, the site drops it.",
    ),
)
