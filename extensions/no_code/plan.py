"""Tabular plans: the operator's description of a model that is trained on the sites' registered tables."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal, Self

from pydantic import Field, ModelWrapValidatorHandler, PositiveInt, ValidationInfo, WrapValidator, model_validator

from ...columns.cells import to_key
from ...columns.dictionary import Column, Dictionary
from ...core.configuration import Settings
from ...core.parameters import MAX_LIST_LENGTH
from ...plan import (
    DEFAULT_EPSILON,
    ROBUST,
    SEED_LIMIT,
    STORED,
    UNSTATED_PRIVACY,
    AlgorithmPlan,
    ApprovalReference,
    ClipNorm,
    Name,
    Positive,
    Protection,
    Purpose,
    accept_registered,
    unset_default_epsilon,
)
from ...planning.defences import require_stated_epsilon
from ..analytics.query import Category

MAX_CLASSES = 256
Bound = Annotated[float, Field(ge=-1e100, le=1e100)]


class Tabular(Settings):
    """The columns and the model.

    Attributes:
        target: The column to predict.
        features: The columns to predict it from.
        model: "linear" regression, "logistic" regression, or an "mlp", which classifies if ``classes`` is set.
        classes: The target's labels, two or more; 0 and 1 for "logistic" if unset. Rows with another label are unused.
        categorical: Features whose numbers are codes, not quantities. Text columns are categorical in any case.
        ranges: The usual [low, high] of numeric columns, which then need no statistics. This helps at a small ε.
        hidden: For "mlp": the width of each hidden layer.
        reuse_statistics: Reuse the statistics of an earlier submission with the same columns, sites and ε, which
            spends no budget. They are gathered anew if a site's file or its registration has changed, unless the plan's
            run is unfinished.
    """

    target: Column
    features: Annotated[tuple[Column, ...], Field(min_length=1, max_length=MAX_LIST_LENGTH)]
    model: Literal["linear", "logistic", "mlp"]
    classes: Annotated[tuple[Category, ...], Field(max_length=MAX_CLASSES)] = ()
    categorical: tuple[Column, ...] = ()
    ranges: dict[Column, tuple[Bound, Bound]] = Field(default_factory=dict)
    hidden: Annotated[tuple[Annotated[int, Field(ge=1, le=1024)], ...], Field(min_length=1, max_length=8)] = (32,)
    reuse_statistics: bool = True

    @property
    def labels(self) -> tuple[str, ...]:
        """The class labels, or none for regression."""
        return self.classes or (("0", "1") if self.model == "logistic" else ())

    @property
    def widths(self) -> tuple[int, ...]:
        """The widths of the hidden layers."""
        return self.hidden if self.model == "mlp" else ()

    @model_validator(mode="after")
    def _validate_columns(self) -> Tabular:
        names = [to_key(name) for name in (self.target, *self.features)]
        for name, key in zip(self.features, names[1:], strict=True):
            if names.count(key) > 1:
                raise ValueError(f"{name!r} is listed twice among the target and the features: remove one")
        for name in self.categorical:
            if name not in self.features or name in self.ranges:
                raise ValueError(f"categorical lists {name!r}, expected one of the features that has no range")
        for name, (low, high) in self.ranges.items():
            if name not in self.features and (name != self.target or self.labels):
                raise ValueError(f"ranges lists {name!r}, expected a feature or a numeric target")
            if not low < high:
                raise ValueError(f"the range of {name!r} is [{low:g}, {high:g}], expected [low, high] with low < high")
        return self

    @model_validator(mode="after")
    def _validate_model(self) -> Tabular:
        if self.classes and self.model == "linear":
            raise ValueError('"linear" predicts a number: set model = "logistic", or remove classes')
        if len(self.classes) == 1 or len(set(map(to_key, self.classes))) != len(self.classes):
            raise ValueError("classes needs two or more labels that differ in more than case, spacing or last zeros")
        if "hidden" in self.model_fields_set and self.model != "mlp":
            raise ValueError('hidden needs model = "mlp"')
        return self


class TabularPrivacy(Settings):
    """Record-level differential privacy for the statistics, the training and the evaluation together.

    Attributes:
        target_epsilon: The ε of one record over all three.
        delta: δ of the (ε, δ) guarantee.
        clip_norm: L2 bound on each record's gradient. By default it follows from the numbers of inputs and records.
        unit: Only "example" is supported.
        tune: Only "auto" is supported: a tabular plan always chooses the settings that it leaves out.
    """

    target_epsilon: Annotated[float, Field(ge=0.05, le=1000)]
    delta: Annotated[float, Field(gt=0, lt=1)] = 1e-5
    clip_norm: ClipNorm | None = None
    unit: Literal["example"] = "example"
    tune: Literal["auto"] = "auto"


class TabularTraining(Settings):
    """Overrides of the training settings, which by default follow from the model and the statistics.

    Attributes:
        steps: Local SGD steps per round.
        batch_size: Rows per step; under DP-SGD, the expected number at a site of average size.
        learning_rate: Local learning rate, which decays linearly over the run.
        weight_decay: L2 penalty on the weights. The default is one over the number of rows, as in scikit-learn.
    """

    steps: PositiveInt | None = None
    batch_size: PositiveInt | None = None
    learning_rate: Positive | None = None
    weight_decay: Annotated[float, Field(ge=0)] | None = None


class TabularPlan(Settings):
    """A run of the built-in tabular task. It needs no code and no initial model.

    With only ``name`` and ``[tabular]``, it has ε = 8, secure aggregation and a robust rule. The opt-outs are
    ``privacy = "none"``, ``protection = "none"`` and ``aggregator = "mean"``.

    Attributes:
        name: Name of the run.
        tabular: The columns and the model.
        privacy: Differential privacy; by default, ``target_epsilon = 8``. "none", or None in Python, turns it off,
            which sites with a privacy budget refuse. A plan with ``[training]`` or ``algorithm`` must state it.
        rounds: Number of rounds. A real run with fewer than the default must state ``privacy.target_epsilon``.
        seed: Seed of the initial model and of batches without DP.
        protection: Secure aggregation mode, as in any plan. Under "homomorphic", any site or submitter who colludes
            with the server reads every update.
        training: Overrides of the local training settings.
        cohort: As in any plan. By default, every round needs all sites that gave the statistics.
        secure: As in any plan.
        algorithm: As in any plan.
        aggregator: As in any plan. The default is "robust" with ``privacy``, and otherwise "mean".
        server_optimizer: As in any plan. The default is FedAdam, or FedAvg with momentum for an MLP without DP.
            Homomorphic encryption has none.
        purpose: What the study is for. It is shown to the sites.
        approval_reference: The study's approval, such as an ethics committee's file number. It is shown to the sites.
        dictionary: The definitions of the columns, by name. Each site converts its table. With ``privacy``, a value
            that does not fit counts as missing, and many of them stop the plan before it trains. See
            docs/extensions/data-dictionary.md.
    """

    name: Name
    tabular: Tabular
    privacy: TabularPrivacy | None = None
    rounds: Annotated[int, Field(gt=0, le=1_000_000)] = 50
    seed: Annotated[int, Field(ge=0, lt=SEED_LIMIT)] = 0
    protection: Annotated[Literal["auto", Protection], WrapValidator(accept_registered)] = "auto"
    training: TabularTraining = TabularTraining()
    cohort: dict[str, Any] = Field(default_factory=dict)
    secure: dict[str, Any] = Field(default_factory=dict)
    aggregator: dict[str, Any] = Field(default_factory=dict)
    server_optimizer: dict[str, Any] = Field(default_factory=dict)
    algorithm: AlgorithmPlan | None = None
    purpose: Purpose = ""
    approval_reference: ApprovalReference = ""
    dictionary: Dictionary = Field(default_factory=dict)

    @property
    def used_dictionary(self) -> Dictionary | None:
        """The definitions of the target and the features, or None if there are none."""
        names = (self.tabular.target, *self.tabular.features)
        return {name: self.dictionary[name] for name in names if name in self.dictionary} or None

    @model_validator(mode="before")
    @classmethod
    def _add_default_defences(cls, values: Any, info: ValidationInfo) -> Any:
        """Spell out the defaults of a new plan. A stored one omits ``privacy`` and the rule if it has none."""
        if info.context is STORED or not isinstance(values, dict):
            return values
        privacy, rule = _choose_privacy(values), values.get("aggregator", {})
        if isinstance(rule, str):
            rule = {"name": rule}
        if privacy is not None and isinstance(rule, dict) and not _asks_for_sum(values, rule):
            rule = {"name": ROBUST} | rule
        return values | {"privacy": privacy, "aggregator": rule}

    @model_validator(mode="wrap")
    @classmethod
    def _unset_default_epsilon(cls, values: Any, handler: ModelWrapValidatorHandler[Self]) -> Self:
        plan = handler(values)
        if isinstance(values, dict):
            unset_default_epsilon(plan.privacy, values.get("privacy"))
        return plan

    def require_stated_epsilon(self) -> None:
        """Raise ConfigError if a real run of this plan is shortened, but would spend the default ε."""
        require_stated_epsilon(self.privacy, self.rounds, default_rounds=TabularPlan.model_fields["rounds"].default)

    @model_validator(mode="after")
    def _validate_dictionary(self) -> TabularPlan:
        tabular, used = self.tabular, self.used_dictionary or {}
        undefined = [name for name in (tabular.target, *tabular.features) if name not in used]
        if undefined and (unused := [name for name in self.dictionary if name not in used]):
            raise ValueError(
                f"the dictionary defines {unused[0]!r}, which the plan does not use, but not {undefined[0]!r}: "
                "spell the names alike, define every column of the plan, or remove the unused definitions"
            )
        for name in tabular.ranges:
            if name in used and used[name].categories:
                raise ValueError(f"ranges lists {name!r}, which the dictionary defines as a category")
        categories = list(used[tabular.target].categories) if tabular.target in used else []
        if categories and not (tabular.labels and {*map(to_key, tabular.labels)} <= {*map(to_key, categories)}):
            raise ValueError(f"the target is a category, so classes must list two or more of {categories}")
        return self


def _choose_privacy(values: Mapping[str, Any]) -> Any:
    """Return the value of ``privacy``. Settings that were tuned without DP-SGD must not get its noise by surprise."""
    if "privacy" not in values:
        if _has_distributed_noise(values):
            return None
        if values.keys() & {"training", "algorithm"}:
            raise ValueError(UNSTATED_PRIVACY)
    privacy = values.get("privacy", {})
    if isinstance(privacy, dict):
        return {"target_epsilon": DEFAULT_EPSILON} | privacy
    return None if privacy == "none" else privacy


def _has_distributed_noise(values: Mapping[str, Any]) -> bool:
    return isinstance(secure := values.get("secure"), dict) and secure.get("noise", "none") != "none"


def _asks_for_sum(values: Mapping[str, Any], rule: Mapping[str, Any]) -> bool:
    is_summed = values.get("protection", "auto") not in ("auto", "none", "committee")
    return is_summed or _has_distributed_noise(values) or rule.get("weighting") == "examples"
