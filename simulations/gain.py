"""``foedus.simulate_gain``: what each site would gain from a study, compared with training alone."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from html import escape
from itertools import product
from pathlib import Path
from statistics import fmean

from ..client_sdk.adaptation.engine import adapt, evaluate, open_learner, train_alone
from ..client_sdk.adaptation.recipe import split_people
from ..client_sdk.adaptation.report import ALONE, FEDERATED, SiteComparison
from ..client_sdk.tasks.interchange.importing import import_model
from ..client_sdk.tasks.torch_task import TorchTask
from ..core.output import table
from ..core.overwrite import add_checksum, check_output, write_output
from ..core.parameters import use_parameters
from ..errors import ConfigError, FoedusError
from ..models.modelfile import Model
from ..server.api.inputs import PlanSource, load_plan
from ..web.plots import plot_lines
from .class_names import agree_on_labels
from .gain_sites import divide_task, draw_sites, make_linear, pool_tasks
from .progress import show_stage
from .simulation import simulate

MIXES = ("own case mix", "all cases")


@dataclass(frozen=True)
class Gain:
    """The results of ``simulate_gain``. Print it for a table.

    Attributes:
        metric: The name of the metric.
        scores: ``scores[epsilon][model][site]`` is the metric on the site's own case mix and on all cases. The models
            are "alone", "federated", "adapted" and "pooled".
        comparisons: ``comparisons[epsilon][site]`` is what ``foedus site adapt`` would report.
        linear: For a network on a table, ``linear[epsilon][site]`` is the metric of a study of one linear layer,
            after adapting, on the site's own case mix.
    """

    metric: str
    scores: dict[float, dict[str, dict[str, tuple[float, float]]]]
    comparisons: dict[float, dict[str, SiteComparison]]
    linear: dict[float, dict[str, float]] = field(default_factory=dict)

    def __str__(self) -> str:
        rows = {}
        for name in (ALONE, FEDERATED, "adapted", "pooled"):
            for epsilon, models in self.scores.items():
                title = f"{name}, no DP" if name in (ALONE, "pooled") else f"{name}, ε = {epsilon:g}"
                mixes = zip(*models[name].values(), strict=True)
                rows[title] = [title, *(f"{fmean(mix):.3f} ({min(mix):.3f} to {max(mix):.3f})" for mix in mixes)]
        gains: dict[str, list[str]] = {}
        for sites in self.comparisons.values():
            for site, comparison in sites.items():
                gain = comparison.gains.get(ALONE, {}).get(self.metric)
                cell = f"{gain.value:+.3f} ({gain.low:+.3f} to {gain.high:+.3f})" if gain else "trains alone"
                gains.setdefault(site, [site]).append(cell)
        return (
            f"Held-out {self.metric}, as the mean and range over the sites:\n{table(['model', *MIXES], rows.values())}"
            "\n\nAdapted minus alone on the site's own case mix, with 95% intervals:\n"
            + table(["site", *(f"ε = {epsilon:g}" for epsilon in self.scores)], gains.values())
            + "".join(map(self._describe_linear, self.linear))
        )

    def _describe_linear(self, epsilon: float) -> str:
        linear = fmean(self.linear[epsilon].values())
        network = fmean(own for own, _ in self.scores[epsilon]["adapted"].values())
        is_better = linear < network if self.metric == "loss" else linear > network
        return (
            f"\n\nAt ε = {epsilon:g}, a linear model was {'the' if is_better else 'not the'} better study in this run. "
            f"After adapting, its mean {self.metric} is {linear:.3f}, and the network's {network:.3f}."
        )

    def plot(self, path: str | Path, *, overwrite: bool = False) -> None:
        """Write an HTML page with the table and, for each case mix, a chart of the mean metric against ε.

        Raises:
            ConfigError: ``path`` is a file other than a report of foedus, and ``overwrite`` is not set.
        """
        page = ['<!doctype html><meta charset="utf-8"><title>Gain</title><style>svg { max-width: 100% }</style>']
        for column, mix in enumerate(MIXES):
            lines: dict[str, list[tuple[float, float]]] = {}
            for epsilon, models in self.scores.items():
                for name, sites in models.items():
                    lines.setdefault(name, []).append((epsilon, fmean(pair[column] for pair in sites.values())))
            page.append(plot_lines(mix.capitalize(), "ε", f"{self.metric} of the average site", lines))
        page.append(f"<pre>{escape(str(self))}</pre>")
        write_output(Path(path), add_checksum("\n".join(page)), overwrite=overwrite)


def simulate_gain(
    task: TorchTask | Mapping[str, TorchTask],
    plan: PlanSource | None = None,
    *,
    sizes: Sequence[int] = (),
    alpha: float | None = None,
    epsilons: Sequence[float] = (2, 4, 8),
    metric: str = "",
    plot: str | Path | None = None,
    overwrite: bool = False,
    accept_columns: bool = False,
) -> Gain:
    """Simulate a study at several values of ε, and print how its models compare with training alone and pooled.

    Use public or synthetic data, because the results are not private. See docs/guides/simulation.md.

    Args:
        task: A task to divide according to ``sizes``, or a mapping from site names to tasks. Each needs held-out data.
        plan: A plan with DP-SGD, as in ``simulate``. By default, the study that a plan without keys describes.
        sizes: Each site's number of training examples, or of people if the task names them.
        alpha: The Dirichlet concentration of the sites' classes, such as 0.5 for a strong skew. By default, IID.
        epsilons: The values that replace the plan's ``target_epsilon``.
        metric: "accuracy", "mean_recall", "auc", "dice" or "loss". By default, the first that the task has.
        plot: The HTML file to write, if any.
        overwrite: Replace that file even if it is not a report of foedus.
        accept_columns: Run even if a site's columns differ grossly from the others', as in ``simulate``.

    Raises:
        ConfigError: The arguments conflict, or a site has too few records or lacks the metric.
    """
    given = list(task.values()) if isinstance(task, Mapping) else [task]
    if not given or not all(isinstance(one, TorchTask) for one in given):
        raise ConfigError("simulate_gain needs a TorchTask, or one for each site")
    settings, path = load_plan(plan or {}, given[0].name)
    if settings.example_privacy is None or not len(epsilons):
        raise ConfigError("simulate_gain needs a plan with DP-SGD, and at least one ε")
    if plot is not None:
        check_output(Path(plot), overwrite=overwrite)
    privacy = settings.example_privacy.model_dump(exclude_unset=True, exclude={"noise_multiplier"})
    initial = import_model(path, given[0], seed=settings.seed) if path else given[0].initial(settings.seed)
    with use_parameters(settings.training.parameters):
        if any(one.test_data() is None for one in given):
            raise ConfigError("simulate_gain needs held-out records", hint="give each task a test_data")
        if isinstance(task, Mapping) and not len(sizes) and alpha is None:
            sites = dict(task)
            pooled = pool_tasks(given)
        elif isinstance(task, TorchTask) and len(sizes):
            sites = divide_task(task, draw_sites(task, sizes, alpha, settings.seed), by_class=alpha is not None)
            pooled = pool_tasks(list(sites.values()), task)
        else:
            raise ConfigError("pass either one task with sizes, or a task for each site without sizes and alpha")
        initial = initial.with_labels(agree_on_labels(sites, initial.layout.labels)[0])
        for name, site in sites.items():  # refuse before any training
            split_people(open_learner(site, initial).list_people(held_out=False), 0)
            known = list(evaluate(site, initial).metrics)
            metric = metric or next(iter(known), "loss")
            if metric not in known:
                raise ConfigError(f"site {name!r} has no held-out {metric}", hint=f"choose one of {', '.join(known)}")
        federated, run = {}, partial(simulate, accept_columns=accept_columns)
        for number, epsilon in enumerate(sorted(epsilons), 1):
            keys = privacy | {"target_epsilon": epsilon}
            with show_stage(f"ε = {epsilon:g} ({number} of {len(epsilons)})"):
                federated[epsilon] = run(sites, settings, model=initial, privacy=keys).model
        gain = compare_models(sites, pooled, initial, federated, metric)
        linear = {name: made for name, site in sites.items() if (made := make_linear(site, initial))}
        for epsilon in federated if len(linear) == len(sites) else ():
            # A plan that names layers of the network is refused.
            with suppress(FoedusError), show_stage(f"a linear model at ε = {epsilon:g}"):
                start = next(iter(linear.values())).initial(settings.seed)
                model = run(linear, settings, model=start, privacy=privacy | {"target_epsilon": epsilon}).model
                results = {name: adapt(one, model, dp_sgd=True).comparison for name, one in linear.items()}
                gain.linear[epsilon] = {
                    name: one.candidates[one.chosen].metrics[metric].value for name, one in results.items()
                }
    print(gain)
    if plot is not None:
        gain.plot(plot, overwrite=overwrite)
    return gain


def compare_models(
    sites: Mapping[str, TorchTask], pooled: TorchTask, initial: Model, federated: Mapping[float, Model], metric: str
) -> Gain:
    """Adapt the federated model of each ε at each site, and score it beside the models trained alone and pooled."""
    gain = Gain(metric, {}, {})
    with show_stage("training on the pooled records"):
        central = train_alone(pooled, initial)
    for epsilon, site in product(federated, sites):
        with show_stage(f"adapting at {site} for ε = {epsilon:g}"):
            result = adapt(sites[site], federated[epsilon], initial=initial, dp_sgd=True)
        gain.comparisons.setdefault(epsilon, {})[site] = result.comparison
        models = {ALONE: result.models[ALONE], FEDERATED: federated[epsilon], "adapted": result.model}
        for name, model in (models | {"pooled": central}).items():
            own, overall = (evaluate(one, model).metrics[metric].value for one in (sites[site], pooled))
            gain.scores.setdefault(epsilon, {}).setdefault(name, {})[site] = own, overall
    return gain
