"""Canaries in DP-SGD as a site does it: records whose gradients are orthogonal, so that each can be looked for alone.

Shape suffixes: M canaries, B those of a batch.

What canaries say of a plan's DP-SGD, or of foedus' own where there is no plan.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import Any, cast

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from ...client_sdk.dpsgd.calibration import calibrate_dp_sgd
from ...client_sdk.dpsgd.clipper import GhostClipper
from ...client_sdk.dpsgd.mechanism import GaussianNoise
from ...client_sdk.dpsgd.step import DpSgd
from ...client_sdk.dpsgd.validation import build_clipper
from ...client_sdk.task import DpSgdParameters
from ...client_sdk.training.checkpoint import Progress
from ...client_sdk.training.trainer import Batches
from ...errors import ConfigError
from ...plan import ExamplePrivacy, Plan
from ...privacy.accounting.accountant import epsilon
from .epsilon_bound import Guesses, epsilon_lower_bound, guess_membership
from .finding import Finding

CANARIES = 50_000
MAX_STEPS = 1000  # an audit need not take as long as training
MAX_PROVABLE_EPSILON = 3.6  # ε, by the fast account; so many guesses cannot prove that steps cost much more
_LONG = 1e6  # a canary's gradient before clipping, in clip norms
_HELD_AT_ONCE = 16  # canaries, by clippers that hold each one's gradient, as long as the table


@dataclass(frozen=True, slots=True)
class Audit:
    """What some steps gave away, and what they are charged for.

    Attributes:
        least: their ε is at least this, with the confidence of ``guesses.CONFIDENCE``.
        charged: their ε by the account, for the same δ.
    """

    guesses: Guesses
    least: float
    charged: float


def run_audit(
    charged: DpSgdParameters,
    done: DpSgdParameters | None = None,
    *,
    seed: int | None = None,
    noise: GaussianNoise | None = None,
) -> Audit:
    """Take the steps over canaries, guess who took part, and hold what that proves against the account.

    Args:
        charged: steps as the account has them; see ``terms_to_audit``.
        done: steps as they are taken, over as many examples; None: as they are charged for.
        seed: of who takes part; None: new each time.
        noise: None: new each time, as in training.
    """
    included_M = np.random.default_rng(seed).random(charged.num_examples) < 0.5
    guesses = guess_membership(score_canaries(done or charged, included_M, noise or GaussianNoise()), included_M)
    delta = charged.privacy.delta
    return Audit(guesses, epsilon_lower_bound(guesses, delta), epsilon(charged.events, delta))


def make_audit_terms(
    privacy: ExamplePrivacy, noise_multiplier: float, sampling_probability: Fraction, steps: int
) -> DpSgdParameters:
    """As many of such steps as can be audited, over ``CANARIES`` examples or some more.

    The sampling rate is this one, or the nearest that so many examples allow.
    """
    rate = max(sampling_probability.limit_denominator(CANARIES), Fraction(1, CANARIES))
    times = -(-CANARIES // rate.denominator)

    def terms(number: int) -> DpSgdParameters:
        return DpSgdParameters(privacy, rate.denominator * times, rate.numerator * times, number, noise_multiplier)

    def charged(number: int) -> float:
        return epsilon(terms(number).events, privacy.delta, "rdp")

    return terms(max(1, bisect_right(range(1, min(steps, MAX_STEPS) + 1), MAX_PROVABLE_EPSILON, key=charged)))


def score_canaries(
    terms: DpSgdParameters, included_M: npt.NDArray[np.bool_], noise: GaussianNoise
) -> npt.NDArray[np.float64]:
    """How much likelier each canary's presence makes what the steps released, as a logarithm.

    A canary that takes part has a gradient along a coordinate of its own, longer than the clip norm; one that does not
    has none. Whoever sees every step's noised sum sees there b + N(0, σ²) in clip norms, b being 1 where it was drawn.
    """
    table = nn.Embedding(len(included_M), 1)
    data = Batches(range(len(included_M)), terms.batch_size, torch.tensor, torch.device("cpu"))
    clipper = build_clipper(table, terms.privacy)
    at_once = None if isinstance(clipper, GhostClipper) else _HELD_AT_ONCE
    losses = _losses(torch.from_numpy(included_M) * (_LONG * terms.privacy.clip_norm))
    dp_sgd = DpSgd(table, data, losses, losses, terms, clipper, at_once, noise)
    scores_M = torch.zeros(len(included_M), dtype=torch.float64)
    for step, indices in dp_sgd.begin(Progress())[1]:
        clip_norm = dp_sgd.clip_norm()
        dp_sgd.differentiate(step, indices)
        seen_M = cast(Tensor, table.weight.grad)[:, 0].double() * (terms.batch_size / clip_norm)
        scores_M += _likelier(seen_M, terms.noise_multiplier, terms.sampling_probability)
    return scores_M.numpy()


def _losses(slopes_M: Tensor) -> Callable[[Any, Any], Tensor]:
    def losses(module: Any, ids_B: Tensor) -> Tensor:
        values_B: Tensor = module(ids_B)[:, 0] * slopes_M[ids_B]
        return values_B

    return losses


def _likelier(seen_M: Tensor, noise_multiplier: float, probability: float) -> Tensor:
    """log(1 - q + q exp((2x - 1)/2σ²)): the density of x with the canary over that without it."""
    drawn_M = (2 * seen_M - 1) / (2 * noise_multiplier**2)
    if probability == 1:
        return drawn_M
    absent = torch.tensor(math.log1p(-probability), dtype=torch.float64)
    return torch.logaddexp(drawn_M + math.log(probability), absent)


def make_default_terms() -> DpSgdParameters:
    """Ten steps over everything for ε = 2.6: where so many guesses tell half the noise from all of it."""
    return make_audit_terms(ExamplePrivacy(noise_multiplier=5.0), 5.0, Fraction(1), 10)


def make_plan_terms(plan: Plan, num_examples: int) -> DpSgdParameters:
    """The steps of a whole run at a site with so many examples.

    Raises:
        ConfigError: the plan has no DP-SGD, or no noise meets its target.
    """
    privacy = plan.example_privacy
    if privacy is None:
        raise ConfigError(
            f"plan {plan.name!r} has no DP-SGD to audit", hint='give it a table [privacy] with unit = "example"'
        )
    a_round = calibrate_dp_sgd(privacy, plan.training, num_examples, plan.rounds)
    rate = Fraction(a_round.batch_size, num_examples)
    return make_audit_terms(privacy, a_round.noise_multiplier, rate, a_round.steps * plan.rounds)


def audit_canaries(terms: DpSgdParameters) -> list[Finding]:
    """Of these steps, and of the same with half the noise, which the audit ought to notice."""
    steps = f"{terms.steps} step{'s' if terms.steps > 1 else ''}, sampling rate {terms.sampling_probability:.3g}"
    own = f"noise multiplier {terms.noise_multiplier:.3g}, {steps}"
    half = replace(terms, noise_multiplier=terms.noise_multiplier / 2)
    return [_finding(own, run_audit(terms)), _finding("half the noise", run_audit(terms, half), control=True)]


def _finding(protection: str, audit: Audit, *, control: bool = False) -> Finding:
    return Finding(
        attack="canaries",
        protection=protection,
        measure="ε at least",
        measured=audit.least,
        limit=audit.charged,
        control=control,
    )
