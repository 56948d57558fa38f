"""The ``foedus demo`` commands, which run example federations on this machine."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ..core.output import force_option
from ..core.overwrite import check_output

if TYPE_CHECKING:
    from .dashboard import DemoDashboard


@click.group()
def demo() -> None:
    """Run an example federation on this machine.

    \b
    foedus demo hospitals
    foedus demo heart
    foedus demo hundred
    foedus demo notes
    foedus demo shakespeare
    """


rounds_option = click.option("--rounds", type=click.IntRange(min=1), help="Override the plan's number of rounds.")
keep_option = click.option(
    "--keep",
    type=click.Path(path_type=Path, file_okay=False),
    help="Keep the server's and sites' files in this new folder.",
)
model_option = click.option(
    "--model", metavar="NAME|FOLDER", help="BERT model to fine-tune. Default: all-MiniLM-L6-v2, from the Hub."
)
dashboard_option = click.option(
    "--dashboard", is_flag=True, help="Show the run in a browser, and keep the federation running until Ctrl-C."
)


def json_option(command: Callable[..., None]) -> Callable[..., None]:
    """Add ``--json-file`` and ``--force`` to a demo, and check its output files before it trains."""

    @click.option(
        "--json-file",
        type=click.Path(path_type=Path, dir_okay=False),
        envvar="DEMO_JSON",
        help="Also write the result here as JSON.",
    )
    @force_option
    @wraps(command)
    def with_check(overwrite: bool, **arguments: Any) -> None:
        keep = arguments["keep"]
        for path in filter(None, (arguments["json_file"], arguments.get("report"))):
            is_created = keep and keep.resolve().is_relative_to(path.parent.resolve())  # by the demo, for --keep
            if path.parent.exists() or not is_created:
                check_output(path, overwrite=overwrite)
        command(**arguments)

    return with_check


@demo.command()
@click.option(
    "--report",
    type=click.Path(path_type=Path, dir_okay=False),
    default="foedus-demo.html",
    show_default=True,
    help="Write the HTML report here.",
)
@keep_option
@json_option
@dashboard_option
def hospitals(report: Path, keep: Path | None, json_file: Path | None, dashboard: bool) -> None:
    """Train privately at four hospitals, despite an attacker.

    The hospitals train a heart disease classifier with DP-SGD at ε = 8, and a fifth site sends poisoned updates. The
    committee computes a robust rule by secure aggregation. The demo compares the model with an undefended mean, with
    pooled data and with each hospital alone. To vary the attack, the rule or the privacy, use `foedus demo heart`.
    """
    with _explain_missing_extras():
        from .hospitals.demo import run
    with _open_dashboard(dashboard) as shown:
        run(report=report, keep=keep, json_file=json_file, dashboard=shown)


@demo.command()
@rounds_option
@click.option("--attack", envvar="ATTACK", metavar="NAME", help="Add a malicious site with this attack, e.g. ipm.")
@click.option("--aggregator", envvar="AGGREGATOR", metavar="NAME", help="Aggregation rule, e.g. robust. Default: mean.")
@click.option("--privacy", is_flag=True, envvar="PRIVACY", help="Train with differential privacy, at ε = 8.")
@click.option(
    "--coordinator",
    envvar="COORDINATOR",
    metavar="NAME",
    default="synchronous",
    show_default=True,
    help="Training mode: synchronous, asynchronous or gossip.",
)
@click.option("--plain", is_flag=True, help="Turn secure aggregation off: the server sees every update.")
@click.option("--split", type=click.IntRange(min=0), default=0, show_default=True, help="Train/test split seed.")
@keep_option
@json_option
@dashboard_option
def heart(
    rounds: int | None,
    attack: str | None,
    aggregator: str | None,
    privacy: bool,
    coordinator: str,
    plain: bool,
    split: int,
    keep: Path | None,
    json_file: Path | None,
    dashboard: bool,
) -> None:
    """Train a heart disease classifier across four hospitals.

    Each hospital runs in its own process and connects over mutual TLS. --attack adds a fifth, Byzantine site (see
    docs/guides/simulation.md), and --aggregator selects a robust rule against it. --privacy trains with DP-SGD and
    shows its effect on accuracy. The asynchronous coordinator does not wait for the slowest hospital, and with gossip
    the hospitals exchange models among themselves. The environment variables ATTACK, AGGREGATOR, PRIVACY=1 and
    COORDINATOR set the same options.

    Updates are protected by masks under the mean, and by the committee under the robust rules that it supports.
    """
    with _explain_missing_extras():
        from .heart.demo import run
    with _open_dashboard(dashboard) as shown:
        run(
            rounds=rounds,
            split=split,
            keep=keep,
            json_file=json_file,
            attack=attack,
            aggregator=aggregator,
            private=privacy,
            coordinator=coordinator,
            plain=plain,
            dashboard=shown,
        )


@demo.command()
@click.option("--sites", type=click.IntRange(10, 100), default=100, show_default=True, help="Number of hospitals.")
@click.option(
    "--attackers", type=click.IntRange(min=0), default=0, show_default=True, help="How many of them are Byzantine."
)
@click.option("--aggregator", metavar="NAME", help="Aggregation rule. Default: mean, or robust with --attackers.")
@model_option
@rounds_option
@keep_option
@json_option
@dashboard_option
def hundred(
    sites: int,
    attackers: int,
    aggregator: str | None,
    model: str | None,
    rounds: int | None,
    keep: Path | None,
    json_file: Path | None,
    dashboard: bool,
) -> None:
    """Fine-tune a pretrained model at 100 hospitals.

    The hospitals hold non-IID diagnoses from ICD-10-CM, and train LoRA adapters with FedProx, masks and DP-SGD at
    ε = 8. In every round a tenth of them drop out. With --attackers, the committee computes a robust rule instead. The
    demo compares the model with one hospital alone and with pooled training, and prints the cost of each round.
    """
    with _explain_missing_extras("hundred"):
        from .hundred.demo import run

        with _open_dashboard(dashboard) as shown:
            run(
                dashboard=shown,
                num_sites=sites,
                num_attackers=attackers,
                aggregator=aggregator,
                model=model,
                rounds=rounds,
                keep=keep,
                json_file=json_file,
            )


@demo.command()
@click.option(
    "--data",
    type=click.Path(path_type=Path, file_okay=False),
    help="Read the MTS-Dialog CSV files from this folder instead of downloading them.",
)
@model_option
@click.option(
    "--adapter",
    type=click.Path(path_type=Path, file_okay=False),
    help="Export the adapter to this new folder. Default: notes-adapter, numbered if that exists.",
)
@rounds_option
@keep_option
@json_option
@dashboard_option
def notes(
    data: Path | None,
    model: str | None,
    adapter: Path | None,
    rounds: int | None,
    keep: Path | None,
    json_file: Path | None,
    dashboard: bool,
) -> None:
    """Fine-tune a pretrained model on clinical dialogues.

    Five sites train LoRA adapters for sentence-transformers/all-MiniLM-L6-v2 with FedProx and DP-SGD at ε = 8, and the
    committee computes their trimmed mean by secure aggregation. One site trains data parallel, one tensor parallel, and
    one is Byzantine. The demo downloads the model and the MTS-Dialog data, and exports a peft adapter.
    """
    with _explain_missing_extras("server,torch,cluster,huggingface"):
        from .notes.demo import run
    with _open_dashboard(dashboard) as shown:
        run(data=data, model=model, adapter=adapter, rounds=rounds, keep=keep, json_file=json_file, dashboard=shown)


@demo.command()
@rounds_option
@keep_option
@json_option
@dashboard_option
def shakespeare(rounds: int | None, keep: Path | None, json_file: Path | None, dashboard: bool) -> None:
    """Train a character-level GPT across four sites.

    Each site holds one role and uses a different parallel layout: a single process (Hamlet), data parallelism (Iago),
    tensor parallelism (Rosalind) or pipeline parallelism (Macbeth).
    """
    with _explain_missing_extras():
        from .shakespeare.demo import run
    with _open_dashboard(dashboard) as shown:
        run(rounds=rounds, keep=keep, json_file=json_file, dashboard=shown)


def _open_dashboard(wanted: bool) -> AbstractContextManager[DemoDashboard | None]:
    if not wanted:
        return nullcontext()
    from .dashboard import open_dashboard

    return open_dashboard()


@contextmanager
def _explain_missing_extras(extras: str = "server,torch") -> Iterator[None]:
    try:
        yield
    except ModuleNotFoundError as error:
        raise click.ClickException(
            f"this example needs the package {error.name}: install foedus with its extras, 'foedus[{extras}]'"
        ) from None
