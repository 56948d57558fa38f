"""A run's plan: what is trained, by whom, how, and how the updates become a model.

Written by the operator as TOML, validated once, immutable afterwards, the same on every side.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal, get_args

from pydantic import Field, PositiveInt, SerializerFunctionWrapHandler, model_serializer, model_validator

from .core.configuration import Settings
from .core.metric_direction import infer_goal

Name = Annotated[str, Field(pattern=r"^[a-z0-9][a-z0-9._-]{0,62}$")]
Positive = Annotated[float, Field(gt=0)]
NonNegative = Annotated[float, Field(ge=0)]
Decay = Annotated[float, Field(ge=0, lt=1)]

MIN_CLIP_NORM, MAX_CLIP_NORM = 1e-6, 1e6  # beyond, float32 can clip to twice as much, or to nothing
ClipNorm = Annotated[float, Field(ge=MIN_CLIP_NORM, le=MAX_CLIP_NORM)]

Protection = Literal["none", "masks", "groups", "sketch", "shares"]
PROTECTIONS: tuple[Protection, ...] = get_args(Protection)

SEED_LIMIT = 1 << 63
DEFAULT_CLIP_NORM = 10.0  # of the secure aggregation modes that need a bound
MIN_MASKED_SITES = 3  # with two, each site can subtract its own update from the sum
DEFAULT_MIN_SITES = 5  # what a site that requires protection expects
# Leaving one of these keys out of [secure] differs from stating its default.
_ADAPTIVE_KEYS = ("clip_norm", "examples_per_weight", "min_sites", "min_honest")


class Cohort(Settings):
    """Who takes part in a round, and when it closes.

    ``size`` sites are chosen from the connected ones: ``count``, or ``fraction`` of them, never
    fewer than ``minimum``. With ``over_selection`` more are asked, and the round closes as soon
    as ``size`` updates are in. A site that shows no progress for ``deadline_seconds`` counts as
    absent; the round then closes with what it has if that meets ``quorum`` (default: ``size``).
    ``round_seconds`` bounds a round in which something still moves, so that a site that only claims
    progress cannot hold the others up; without it there is no such bound.
    A late update is dropped, or kept for the next round in place of one its site did not send; it then weighs
    2^-½ of what it would, as one from the model before does in an asynchronous run.
    Before a round, the run waits for ``minimum`` connected sites, for ``patience_seconds`` at
    most if that is set.
    """

    fraction: Annotated[float, Field(gt=0, le=1)] = 1.0
    count: PositiveInt | None = None
    minimum: PositiveInt = 1
    over_selection: Annotated[float, Field(ge=0, le=4)] = 0.0
    quorum: PositiveInt | None = None
    deadline_seconds: Positive = 120.0
    round_seconds: Positive | None = None
    late: Literal["drop", "keep"] = "drop"
    patience_seconds: Positive | None = None

    @property
    def sites_needed(self) -> int:
        """How many sites must be there before a round may start."""
        return max(self.minimum, self.count or 0, self.quorum or 0)

    @property
    def fewest_updates(self) -> int:
        """How many updates a round may close with at the least."""
        return self.quorum or self.count or self.minimum

    @model_validator(mode="after")
    def _consistent(self) -> Cohort:
        # A plan that was written out states the default fraction beside the count, and must be read again.
        if self.count is not None and self.fraction != 1.0:
            raise ValueError("give count or fraction, not both")
        if self.count is not None and self.count < self.minimum:
            raise ValueError(f"count is {self.count}, below minimum {self.minimum}")
        if self.quorum is not None and self.count is not None and self.quorum > self.count:
            raise ValueError(f"quorum is {self.quorum}, above count {self.count}")
        return self


class Buffer(Settings):
    """When the updates that come one by one make a model, and what a late one weighs.

    A model is made of ``size`` updates as soon as they are there (FedBuff: Nguyen et al. 2022, algorithm 1), or of
    fewer if nothing of any other site at work has moved for ``cohort.deadline_seconds``. An update to the model of δ
    models ago weighs s(δ) times what it would in a mean: under "polynomial" (1 + δ)^-``exponent``, under "constant" 1,
    under "hinge" 1 up to δ = ``grace``, then 1 / (``slope`` (δ - ``grace``) + 1) (Xie et al. 2019). None is taken that
    is more than ``max_staleness`` models late.

    A site begins only if it is at most ``max_lead`` trainings ahead of the slowest one that is there (SSP: Ho et al.
    2013); with 0 all begin together, as in synchronous rounds.

    FedBuff adds differences, wherever they began. Under the ``algorithm`` "fedasync" the model moves towards the one
    that a site has trained: w ← (1 - α) w + α w_k with α = ``mixing`` s(δ), as published with ``size`` 1.
    """

    size: PositiveInt
    algorithm: Literal["fedbuff", "fedasync"] = "fedbuff"
    mixing: Annotated[float, Field(gt=0, le=1)] = 0.6
    staleness: Literal["polynomial", "constant", "hinge"] = "polynomial"
    exponent: Annotated[float, Field(ge=0, le=10)] = 0.5
    slope: Annotated[float, Field(gt=0, le=1e6)] = 10.0
    grace: Annotated[int, Field(ge=0)] = 4
    max_staleness: Annotated[int, Field(ge=0, le=1000)] = 20
    max_lead: Annotated[int, Field(ge=0)] | None = None


class Gossip(Settings):
    """Who sends models to whom in a round, and how each mixes what came with its own.

    Under "random-regular" each site has ``degree`` neighbours all run long, under "random-peer" it sends to ``peers``
    others, drawn anew every round; "groups" average among ``group_size`` sites or a few more, other ones each round;
    ``edges`` are links of one's own choice, used both ways. Under "choco" a site sends the share ``compression`` of its
    values and moves by ``step_size`` times what neighbours are apart; unset, by as much as it sends, since models part
    for good under much larger steps. Under "clipped" no neighbour pulls from farther than ``clip``; unset, than the
    farthest of one's neighbours but ``liars`` of them. Under "masked" sites that all average with all learn their mean,
    and no model.
    """

    topology: Literal[
        "ring",
        "torus",
        "exponential",
        "one-peer-exponential",
        "random-regular",
        "random-peer",
        "full",
        "groups",
        "edges",
        "leader",
        "cyclic",
    ] = "ring"
    degree: Annotated[int, Field(ge=2)] = 4
    peers: PositiveInt = 1
    group_size: Annotated[int, Field(ge=2)] = 4
    edges: tuple[tuple[Name, Name], ...] = ()
    mixing: Literal["average", "epidemic", "push-sum", "choco", "clipped", "masked"] = "average"
    compression: Annotated[float, Field(gt=0, le=1)] = 0.1
    step_size: Annotated[float, Field(gt=0, le=1)] | None = None
    clip: Positive | None = None
    liars: PositiveInt = 1

    @property
    def unites(self) -> bool:
        """Whether all models are made one in the end: not where a site may lie, for it might be the one to do it."""
        return self.mixing != "clipped"

    @property
    def hands_on(self) -> bool:
        """Whether others take over what a site has when it leaves, since a part of the mean would be lost with it."""
        return self.mixing == "push-sum" or self.topology == "cyclic"

    @model_validator(mode="after")
    def _suited(self) -> Gossip:
        if (self.topology == "edges") != bool(self.edges):
            raise ValueError("topology edges needs edges, and no other has a use for them")
        if self.topology == "random-peer" and self.mixing not in ("epidemic", "push-sum"):
            raise ValueError(
                f"random-peer sends one way, and {self.mixing} needs an answer: mix by push-sum or epidemic"
            )
        if self.topology in ("leader", "cyclic") and self.mixing != "average":
            raise ValueError(f"under topology {self.topology} there is one model, and nothing to mix: leave mixing out")
        if self.mixing == "masked" and (self.topology not in ("full", "groups") or self.group_size < 3):
            raise ValueError("masks hide models where all average with all: take topology full, or groups of 3 or more")
        few = {"ring": 2, "one-peer-exponential": 1, "random-regular": self.degree, "groups": self.group_size - 1}
        num_neighbours = few.get(self.topology)
        if self.mixing == "clipped" and self.clip is None and num_neighbours and num_neighbours <= 2 * self.liars:
            raise ValueError(
                f"{self.liars} of {num_neighbours} neighbours cannot be outvoted: set clip, or take a torus"
            )
        return self


class LocalTraining(Settings):
    """What each site does between receiving the model and sending its update.

    Exactly one of ``epochs`` and ``steps``. ``proximal_mu`` is FedProx's μ (Li et al. 2020,
    eq. 2): the local loss gains μ/2·‖w − w_received‖². A gradient longer than ``max_gradient_norm``, that of the
    proximal term included, is scaled back to it. The learning rate rises over the first ``warmup_steps`` steps of each
    round, and then stays, or falls to 0 at the round's end along a line or half a cosine.
    """

    epochs: PositiveInt | None = None
    steps: PositiveInt | None = None
    batch_size: PositiveInt = 32
    optimizer: Literal["sgd", "adam", "adamw"] = "sgd"
    learning_rate: Positive = 0.01
    momentum: Decay = 0.0
    weight_decay: NonNegative = 0.0
    proximal_mu: NonNegative = 0.0
    max_seconds: Positive | None = None
    max_gradient_norm: Positive | None = None
    schedule: Literal["constant", "linear", "cosine"] = "constant"
    warmup_steps: Annotated[int, Field(ge=0, lt=1 << 32)] = 0

    @model_validator(mode="after")
    def _one_length(self) -> LocalTraining:
        if (self.epochs is None) == (self.steps is None):
            raise ValueError("give exactly one of epochs and steps")
        if self.momentum and self.optimizer != "sgd":
            raise ValueError(f"momentum belongs to sgd, not to {self.optimizer}")
        return self


class AggregatorPlan(Settings):
    """How updates are combined, and what is believed of them.

    ``name`` is one of the rules of ``foedus.aggregators``, or one that a package brings;
    ``f``, ``m``, ``iterations``, ``clip``, ``selections`` and ``coordinates`` are the rule's own,
    and ``parameters`` those of a package's rule. A number of examples is what a site says of itself:
    by default it weighs the mean alone, ``max_examples`` at most. Before the rule looks, an update
    longer than ``reject_norm`` is refused, one longer than ``clip_norm`` is scaled back to it, and
    ``pre`` mixes what is left: by nearest neighbours, in buckets of ``buckets`` updates, or both.
    ``reference`` names the site that the rule fltrust measures the others by. Floating buffers
    are averaged, or the median where the rule withstands liars, or stay each site's own.
    """

    name: Name = "mean"
    f: Annotated[int, Field(ge=0)] | None = None
    m: PositiveInt | None = None
    iterations: PositiveInt | None = None
    clip: Positive | None = None
    selections: Literal["n-2f-2", "n-2f"] | None = None
    coordinates: PositiveInt | None = None
    parameters: dict[str, bool | int | float | str] = Field(default_factory=dict)
    weighting: Literal["examples", "uniform"] | None = None
    max_examples: PositiveInt = 10_000_000
    clip_norm: Positive | None = None
    reject_norm: Positive | None = None
    pre: tuple[Literal["nnm", "bucketing"], ...] = ()
    buckets: Annotated[int, Field(ge=2)] = 2
    reference: Name | None = None
    buffers: Literal["average", "local"] = "average"

    @model_validator(mode="after")
    def _each_in_its_place(self) -> AggregatorPlan:
        for key in self.parameters:
            if key in type(self).model_fields:
                raise ValueError(f"{key} is no key of parameters: write it beside name")
        return self


class SecureAggregation(Settings):
    """What the sites' updates must be for a secure sum, and how many sites there must be in it.

    Each site clips its update to the L2 norm ``clip_norm`` and rounds it to ``scale`` steps per unit. By default,
    "masks" and "groups" without noise do not clip, and take words wide enough to match plain aggregation, up to
    ``max_word_bits``; the other modes clip to ``DEFAULT_CLIP_NORM``. A site's weight is its number of examples, or,
    with ``examples_per_weight``, that number in such units, at most 1024. No stage goes on with fewer than
    ``min_sites`` sites, of which ``colluders`` may be in league with the server; unset, a fifth, rounded up.
    Under "masks", a sum has at least ``min_honest`` sites beside the colluders, and the defaults of both limits are
    lowered for a small cohort (``Plan.resolve_secure_defaults``). A site's own policy may demand more of all of this.

    Groups have ``group_size`` sites or more, and are drawn once for a run or anew for every round
    (``regroup``). Of the sites that share sketches or updates, ``wrong_holders`` may answer falsely and
    ``dropouts`` not at all; unset, as many lie as the rule withstands, and as many sketches may be missing as the
    number of sites leaves room for, but a twentieth of the updates. With ``strict`` each proves that its sketch is
    short; an update always is. It is shared in ``packing`` blocks; unset, as many as there is room for.
    A round whose sum was opened and cannot be used is spent. Under "sketch" the next one starts from the same model
    under ``fallback``; unset, "shares" if plan and model allow it.
    With ``noise`` every site adds its part of what makes the mean differentially private:
    its standard deviation in the sum is ``noise_multiplier`` times ``clip_norm``.
    """

    clip_norm: Positive = DEFAULT_CLIP_NORM
    scale: Positive | None = None
    max_word_bits: Literal[32, 64] | None = None
    examples_per_weight: PositiveInt = 1
    min_sites: Annotated[int, Field(ge=2)] = DEFAULT_MIN_SITES
    min_honest: Literal[2, 3] = 3
    colluders: Annotated[int, Field(ge=0)] | None = None
    group_size: Annotated[int, Field(ge=2)] = 5
    regroup: Literal["run", "round"] = "run"
    wrong_holders: Annotated[int, Field(ge=0)] | None = None
    dropouts: Annotated[int, Field(ge=0)] | None = None
    strict: bool = False
    packing: PositiveInt | None = None
    fallback: Literal["none", "groups", "shares"] | None = None
    noise: Literal["none", "skellam", "discrete-gaussian"] = "none"
    noise_multiplier: NonNegative = 0.0

    @property
    def explicit_clip_norm(self) -> float | None:
        """``clip_norm`` if the plan sets it."""
        return self.clip_norm if "clip_norm" in self.model_fields_set else None

    @property
    def exact_weights(self) -> bool:
        """Whether the plan leaves ``examples_per_weight`` out, so that weights are not capped at 1024."""
        return "examples_per_weight" not in self.model_fields_set

    @model_serializer(mode="wrap")
    def _list_defaulted(self, handler: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """List the unset keys under "defaulted". In a stored plan without that list, every key counts as set."""
        values: dict[str, Any] = handler(self)
        defaulted = [key for key in _ADAPTIVE_KEYS if key in values and key not in self.model_fields_set]
        return values | {"defaulted": defaulted} if defaulted else values

    @model_validator(mode="before")
    @classmethod
    def _drop_defaulted(cls, values: Any) -> Any:
        """Unset the keys under "defaulted", except those that were edited after serialization."""
        if not isinstance(values, dict) or not isinstance(listed := values.get("defaulted"), list):
            return values
        unset = {key for key in _ADAPTIVE_KEYS if key in listed and values.get(key) == cls.model_fields[key].default}
        return {key: value for key, value in values.items() if key != "defaulted" and key not in unset}

    @model_validator(mode="after")
    def _require_range(self) -> SecureAggregation:
        if self.max_word_bits == 32 and self.explicit_clip_norm is None and self.scale is None:
            raise ValueError("32-bit words cannot hold updates of every size: set clip_norm just above their norm")
        return self

    @model_validator(mode="after")
    def _noise_has_a_size(self) -> SecureAggregation:
        if (self.noise == "none") != (self.noise_multiplier == 0):
            raise ValueError(
                f"noise is {self.noise!r} and noise_multiplier {self.noise_multiplier}: give both or neither"
            )
        return self


class ExamplePrivacy(Settings):
    """DP-SGD at every site: what is protected is one of its examples (Abadi et al. 2016, algorithm 1).

    Of N examples each step draws each with probability ``training.batch_size`` / N, clips its gradient to the L2
    norm ``clip_norm`` and adds to the sum Gaussian noise with ``noise_multiplier`` times that as its standard
    deviation; or with as much as makes all rounds of the run (``target_epsilon``, ``delta``)-differentially private,
    which every site works out from its own N. Clipping "per-layer" gives each tensor an equal part of the bound;
    "adaptive" moves the bound towards the ``quantile`` of the norms, by a factor of e^``clip_learning_rate`` a step at
    the most (Andrew et al. 2021, algorithm 1). ``clipper`` names what computes clipped sums: foedus' own, or one of
    Opacus' modes.
    """

    unit: Literal["example"] = "example"
    clip_norm: ClipNorm = 1.0
    noise_multiplier: Positive | None = None
    target_epsilon: Positive | None = None
    delta: Annotated[float, Field(gt=0, lt=1)] = 1e-5
    clipping: Literal["flat", "per-layer", "adaptive"] = "flat"
    quantile: Annotated[float, Field(gt=0, lt=1)] = 0.5
    clip_learning_rate: Positive = 0.2
    clipper: Literal["auto", "foedus", "hooks", "functorch", "ghost"] = "auto"

    @model_validator(mode="after")
    def _one_size(self) -> ExamplePrivacy:
        if (self.noise_multiplier is None) == (self.target_epsilon is None):
            raise ValueError("give exactly one of noise_multiplier and target_epsilon")
        return self


class SitePrivacy(Settings):
    """Noise at the server: what is protected is everything that one site ever sends (McMahan et al. 2018).

    Each update is clipped to the L2 norm ``clip_norm``, all tensors together. The sum gets Gaussian noise once, with
    ``noise_multiplier`` times that as its standard deviation, and is divided by ``cohort.count``, however many sites
    have answered. With ``target_epsilon`` alone the server takes as much noise as makes the whole run
    (``target_epsilon``, ``delta``)-differentially private; with both, the run ends before the round that would exceed
    it. Clipping "adaptive" moves the bound towards the ``quantile`` of the norms, as for examples.

    With a ``population`` each site is drawn into a round by itself, with probability ``cohort.count`` / ``population``,
    and the account counts on nobody knowing who was. Mechanism "tree" needs no sampling: its noise is correlated over
    the rounds (Kairouz et al. 2021), and a site is in one of ``separation`` rounds in a row; unset, in one of the run.
    """

    unit: Literal["site"]
    clip_norm: ClipNorm = 1.0
    noise_multiplier: Positive | None = None
    target_epsilon: Positive | None = None
    delta: Annotated[float, Field(gt=0, lt=1)] = 1e-5
    clipping: Literal["fixed", "adaptive"] = "fixed"
    quantile: Annotated[float, Field(gt=0, lt=1)] = 0.5
    clip_learning_rate: Positive = 0.2
    population: PositiveInt | None = None
    mechanism: Literal["gaussian", "tree"] = "gaussian"
    separation: PositiveInt | None = None

    @model_validator(mode="after")
    def _consistent(self) -> SitePrivacy:
        if self.noise_multiplier is None and self.target_epsilon is None:
            raise ValueError("give noise_multiplier, target_epsilon or both")
        if self.mechanism == "tree" and (self.population is not None or self.clipping == "adaptive"):
            raise ValueError("the noise of a tree is for a fixed clip norm and no sampling: leave the others out")
        if self.mechanism != "tree" and self.separation is not None:
            raise ValueError("separation belongs to mechanism tree")
        return self


PrivacyPlan = Annotated[ExamplePrivacy | SitePrivacy, Field(discriminator="unit")]


class FedAvg(Settings):
    """w ← w + η Δ (McMahan et al. 2017)."""

    name: Literal["fedavg"] = "fedavg"
    learning_rate: Positive = 1.0


class FedAvgM(Settings):
    """u ← βu + Δ, w ← w + ηu (Hsu et al. 2019)."""

    name: Literal["fedavgm"]
    learning_rate: Positive = 1.0
    momentum: Decay = 0.9


class FedAdam(Settings):
    """Reddi et al. 2021, algorithm 2, ADAM; no bias correction."""

    name: Literal["fedadam"]
    learning_rate: Positive = 0.1
    beta1: Decay = 0.9
    beta2: Decay = 0.99
    tau: Positive = 1e-3


class FedYogi(Settings):
    """Reddi et al. 2021, algorithm 2, YOGI; no bias correction."""

    name: Literal["fedyogi"]
    learning_rate: Positive = 0.1
    beta1: Decay = 0.9
    beta2: Decay = 0.99
    tau: Positive = 1e-3


class FedAdagrad(Settings):
    """Reddi et al. 2021, algorithm 2, ADAGRAD; β1 = 0 as in the paper."""

    name: Literal["fedadagrad"]
    learning_rate: Positive = 0.1
    beta1: Decay = 0.0
    tau: Positive = 1e-3


ServerOptimizerPlan = Annotated[FedAvg | FedAvgM | FedAdam | FedYogi | FedAdagrad, Field(discriminator="name")]


MetricName = Annotated[str, Field(min_length=1, max_length=128)]
MetricBound = Annotated[float, Field(ge=-1e30, le=1e30)]


class EvaluationPrivacy(Settings):
    """Differentially private evaluation: each site clips its per-example metrics and adds Gaussian noise to their sums.

    Attributes:
        bounds: the metrics to release, each with the range to which one example's value is clipped.
        target_epsilon: for all evaluations of the run together, at ``delta``.
        noise_multiplier: instead of a target, the noise of each evaluation in units of the L2 sensitivity.
    """

    bounds: Annotated[dict[MetricName, tuple[MetricBound, MetricBound]], Field(min_length=1, max_length=64)]
    target_epsilon: Positive | None = None
    noise_multiplier: Annotated[float, Field(ge=1e-3, le=1e6)] | None = None
    delta: Annotated[float, Field(gt=0, lt=1)] = 1e-5

    @model_validator(mode="after")
    def _validate(self) -> EvaluationPrivacy:
        if (self.noise_multiplier is None) == (self.target_epsilon is None):
            raise ValueError("give exactly one of noise_multiplier and target_epsilon")
        for name, (low, high) in self.bounds.items():
            if low >= high:
                raise ValueError(f"the bounds of {name} are [{low:g}, {high:g}], expected [low, high] with low < high")
        return self


class Evaluation(Settings):
    """Federated evaluation: how often, which metric is watched, and when it is good enough.

    A round's metrics are means over all examples of all sites, or medians over the sites where the
    aggregator withstands liars, since the sites' word chooses the best model and ends the run.

    With ``protection = "masks"`` the server learns only the pooled means of "loss", ``metric`` and ``metrics``.
    With ``privacy`` sites release only noisy means of the metrics that it bounds. The two can be combined.
    """

    every: Annotated[int, Field(ge=0)] = 1
    metric: str = "loss"
    goal: Literal["min", "max"] | None = None
    target: float | None = None
    protection: Literal["none", "masks"] = "none"
    metrics: Annotated[tuple[MetricName, ...], Field(max_length=62)] = ()
    privacy: EvaluationPrivacy | None = None

    @property
    def protected(self) -> bool:
        """Whether a site's exact metrics must not reach the server."""
        return self.protection != "none" or self.privacy is not None

    @property
    def pooled_metrics(self) -> list[str]:
        """The metrics that go through secure aggregation, sorted."""
        if self.protection == "none":
            return []
        return sorted(self.privacy.bounds if self.privacy else {"loss", self.metric, *self.metrics})

    @property
    def larger_is_better(self) -> bool:
        """Whether a larger value of ``metric`` is better: by ``goal``, else by its name, else assumed."""
        return (self.goal or infer_goal(self.metric)) != "min"

    def due(self, round: int, rounds: int) -> bool:
        """Whether the model of a round is evaluated; that of the last, or a later one, is, unless ``every`` is 0."""
        return bool(self.every) and (round % self.every == 0 or round >= rounds)

    def improves(self, value: float, best: float | None) -> bool:
        """Whether ``value`` beats the best so far."""
        return best is None or (value > best if self.larger_is_better else value < best)

    def reached(self, value: float) -> bool:
        """Whether ``value`` meets the target, if there is one."""
        if self.target is None:
            return False
        return value >= self.target if self.larger_is_better else value <= self.target

    @model_validator(mode="after")
    def _reachable(self) -> Evaluation:
        if self.target is not None and not self.every:
            raise ValueError("a target needs evaluation: set every to 1 or more")
        if self.metrics and (self.protection == "none" or self.privacy is not None):
            raise ValueError('metrics is only for protection = "masks" without privacy, whose bounds name the metrics')
        if self.privacy is not None and self.metric not in self.privacy.bounds:
            raise ValueError(f"metric {self.metric!r} has no privacy.bounds: add them, or choose a metric that has")
        return self


class Plan(Settings):
    """One run, from its initial to its final model.

    ``model`` is the path of the initial model, relative to the plan; it is uploaded with the
    plan and no longer read afterwards. A round that misses its quorum is tried again up to
    ``max_failed_rounds`` times in a row before the run fails, and so many rounds in a row may be
    spent. ``protection`` says what the server
    learns of the updates: every one ("none"), their sum alone ("masks"), sums over groups ("groups"), the
    distances of sketches and the sum of those selected ("sketch"), or exact distances and one weighted sum
    ("shares"); ``secure`` says how. Under the coordinator "asynchronous" a round is what fills the ``buffer``
    once, and slower sites go on beside it; under "gossip" sites exchange models among themselves, as the table of that
    name says, and the server has none. ``privacy`` says whose part in the model nobody may make out from it,
    and how surely: one example's ("example") or one site's ("site").
    """

    name: Name
    task: Name
    model: str = ""
    rounds: Annotated[int, Field(gt=0, le=1_000_000)]
    seed: Annotated[int, Field(ge=0, lt=SEED_LIMIT)] = 0
    coordinator: Literal["synchronous", "asynchronous", "gossip"] = "synchronous"
    buffer: Buffer | None = None
    gossip: Gossip | None = None
    protection: Protection = "none"
    secure: SecureAggregation = SecureAggregation()
    max_failed_rounds: Annotated[int, Field(ge=0)] = 3
    cohort: Cohort = Cohort()
    training: LocalTraining
    aggregator: AggregatorPlan = AggregatorPlan()
    server_optimizer: ServerOptimizerPlan = FedAvg()
    evaluation: Evaluation = Evaluation()
    privacy: PrivacyPlan | None = None

    @model_validator(mode="after")
    def _with_its_table(self) -> Plan:
        if (self.coordinator == "asynchronous") != (self.buffer is not None):
            raise ValueError(
                "coordinator asynchronous needs a table buffer with a size, and no other has a use for one"
            )
        if (self.coordinator == "gossip") != (self.gossip is not None):
            raise ValueError(
                'coordinator gossip needs a table gossip, such as topology = "ring", and no other has a use for one'
            )
        return self

    @model_validator(mode="after")
    def _apply_secure_defaults(self) -> Plan:
        object.__setattr__(self, "secure", self.resolve_secure_defaults())
        return self

    def resolve_secure_defaults(self) -> SecureAggregation:
        """Return ``secure`` with its unset limits lowered to fit masked rounds of three or four sites."""
        secure, cohort = self.secure, self.cohort
        if (self.evaluation.protection if self.protection == "none" else self.protection) != "masks":
            return secure
        selected, quorum = cohort.sites_needed, cohort.fewest_updates
        if self.buffer is not None:
            selected = self.buffer.size
            quorum = cohort.quorum or (selected if selected >= DEFAULT_MIN_SITES else MIN_MASKED_SITES)
        lowered = {}
        if "min_sites" not in secure.model_fields_set and quorum < DEFAULT_MIN_SITES:
            lowered["min_sites"] = max(MIN_MASKED_SITES, quorum)
        sums_of_three = min(selected, lowered.get("min_sites", selected)) <= MIN_MASKED_SITES
        if "min_honest" not in secure.model_fields_set and sums_of_three and secure.colluders != 0:
            lowered["min_honest"] = 2
        return secure.model_copy(update=lowered)

    @property
    def fewest_updates(self) -> int:
        """How many updates a model may be made of at the least."""
        if self.coordinator == "synchronous":
            return self.cohort.fewest_updates
        return self.cohort.quorum or (1 if self.protection == "none" else self.secure.min_sites)

    @property
    def example_privacy(self) -> ExamplePrivacy | None:
        """What each site does itself, in training."""
        return self.privacy if isinstance(self.privacy, ExamplePrivacy) else None

    @property
    def site_privacy(self) -> SitePrivacy | None:
        """What the server does."""
        return self.privacy if isinstance(self.privacy, SitePrivacy) else None
