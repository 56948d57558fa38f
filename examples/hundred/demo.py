"""The hundred demo: many non-IID hospitals fine-tune a pretrained model privately, while some drop out or attack."""

from __future__ import annotations

import asyncio
import json
import math
import os
import signal
import sys
import time
import tomllib
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from rich.console import Console

from ...client_sdk.training.conversion import load_model
from ...core.configuration import validate
from ...core.files import write
from ...core.output import table
from ...errors import ConfigError, ConnectionFailed, RoundFailed
from ...models.modelfile import Model, ModelFile
from ...plan import Plan
from ...planning.check.verdict import require_runnable
from ...planning.resolver import resolve
from ...planning.rule_choice import choose_rule
from ...privacy.committee.limits import RULES, count_fewest_sites
from ...protos.v1 import operations_pb2
from ...server.api.credentials import OperatorHome
from ...server.api.operator import operations
from ...server.api.results import Round
from ...simulations.local import OPEN_POLICY, LocalFederation
from ..display import MAX_FAILURES, open_demo_folder
from .baselines import NUM_ALONE, encode, measure_accuracy, measure_baselines
from .data import Diagnosis, divide, load_diagnoses
from .host import Hospital, HostSettings
from .meter import CountingProxy, Meter, RoundCost
from .model import MODEL, SharedBase
from .task import ATTACK_SCALE, NAME, build_task

if TYPE_CHECKING:
    from ..dashboard import DemoDashboard

DROPOUT_SHARE, QUORUM_SHARE = 0.1, 0.8
AGGREGATORS = ("mean", "robust", *RULES)  # those that work under secure aggregation
MAX_HOSTS = 8
POLL_SECONDS = 0.5
# The hosts read the model from the cache that this process has filled.
ENVIRONMENT = {"HF_HUB_OFFLINE": "1"}


def run(
    *,
    num_sites: int,
    num_attackers: int,
    aggregator: str | None,
    model: str | None,
    rounds: int | None,
    keep: Path | None,
    json_file: Path | None,
    dashboard: DemoDashboard | None = None,
) -> None:
    """Run the demo and print the results. The arguments are the options of ``foedus demo hundred``.

    Raises:
        ConfigError: The model is unavailable, the options do not fit together, or the result cannot be written.
        ConnectionFailed, RoundFailed: A process exited, or the run did not finish.
    """
    console, start = Console(stderr=True, soft_wrap=True), time.monotonic()
    plan = load_plan(num_sites, num_attackers, aggregator, rounds)
    model = str(Path(model).resolve()) if model and Path(model).is_dir() else model or MODEL
    with console.status(f"loading ICD-10-CM and {model}"):
        splits, base = load_diagnoses(), SharedBase(model)
        sites = divide(splits["train"], num_sites, plan.seed)
        initial = build_task(base, base.tokenize(splits["train"][:1])).initial(plan.seed)
    resolved = resolve(plan, num_sites, initial.layout).plan
    sizes = sorted(map(len, sites.values()))
    console.print(f"{num_sites} hospitals hold {sum(sizes):,} diagnoses, from {sizes[0]} to {sizes[-1]} each.")
    console.print(f'Protection: "{resolved.protection}". Aggregation rule: "{resolved.aggregator.name}".')
    if num_attackers:
        console.print(f"{num_attackers} of the hospitals send their update times -{ATTACK_SCALE:g}.")

    with ExitStack() as stack:
        folder = stack.enter_context(open_demo_folder(keep, "foedus-hundred-")).resolve()
        federation = stack.enter_context(LocalFederation(folder, name="hospitals", environment=ENVIRONMENT))
        proxy = stack.enter_context(closing(CountingProxy(federation.port)))
        with console.status("enrolling the hospitals"):
            hospitals = _enrol(federation, sites, num_attackers, resolved)
        _start_hosts(federation, hospitals, proxy.address, model, resolved)
        id, costs = asyncio.run(_train(federation, proxy, plan, initial, console, dashboard))
        finished = federation.show(id)
        federation.fetch(id, "last", folder / "model.safetensors")
        module = base.build()
        load_model(module, ModelFile.open(folder / "model.safetensors").read())
        if dashboard:
            dashboard.keep_running(stack)

    with console.status("testing the model and training the baselines"):
        test = encode(base, splits["test"])
        accuracy = {"federated": measure_accuracy(module.classifier, test), **measure_baselines(base, sites, test)}
    result = {
        "accuracy": accuracy,
        "num_test": len(test),
        "epsilon": max(one.training_epsilon if one else math.inf for one in finished.privacy_by_site.values()),
        "delta": plan.privacy and plan.privacy.delta,
        "protection": resolved.protection,
        "aggregator": resolved.aggregator.name,
        "site_sizes": sizes,
        "attackers": [hospital.home.name for hospital in hospitals if hospital.is_attacker],
        "trained_bytes": initial.layout.update_bytes,
        "rounds": [_describe_round(round, cost) for round, cost in zip(finished.rounds, costs, strict=True)],
        "seconds": round(time.monotonic() - start, 2),
    }
    print(_format_result(result))
    if json_file:
        write(json_file, json.dumps(result, indent=2) + "\n")


def load_plan(num_sites: int, num_attackers: int, aggregator: str | None, rounds: int | None) -> Plan:
    """Load the plan and fit it to the options. It needs two rounds at least, because the first does not train.

    Raises:
        ConfigError: No round could finish with these options.
    """
    if 2 * num_attackers >= num_sites:
        raise ConfigError(f"--attackers is {num_attackers}, expected fewer than half of the {num_sites} sites")
    values = tomllib.loads(Path(__file__).with_name("plan.toml").read_text())
    values["rounds"] = max(2, rounds or values["rounds"])
    # A round waits one deadline for its dropouts. The more sites share the cores, the later each of them answers.
    deadline_seconds = 40 + 0.4 * num_sites
    quorum = round(QUORUM_SHARE * num_sites)
    values["cohort"] = {"quorum": quorum, "deadline_seconds": deadline_seconds}
    rule = aggregator or ("robust" if num_attackers else "mean")
    if rule not in AGGREGATORS:
        raise ConfigError(f"--aggregator is {rule!r}, expected one of {', '.join(AGGREGATORS)}")
    values["aggregator"] = {"name": rule} if rule == "mean" else {"name": rule, "f": max(1, num_attackers)}
    plan = validate(Plan, values, "the demo's plan")
    if rule != "mean":
        needed = count_fewest_sites(choose_rule(plan).plan.aggregator)
        if needed > quorum:
            raise ConfigError(
                f"--aggregator {rule} needs {needed} updates, but a round of {num_sites} sites may end with {quorum}",
                hint="lower --attackers",
            )
    require_runnable(plan, num_sites)
    return plan


def _enrol(
    federation: LocalFederation, sites: Mapping[str, Sequence[Diagnosis]], num_attackers: int, plan: Plan
) -> list[Hospital]:
    """Start the server, enrol the sites with a budget for exactly this run, and draw the attackers and dropouts."""
    privacy = plan.example_privacy
    assert privacy is not None  # noqa: S101  (plan.toml sets it)
    policy = {
        **OPEN_POLICY,
        "tasks": {NAME: {"code_sha256": "any"}},  # the task is an object of the host, with no source to pin
        "max_epsilon": privacy.target_epsilon,
    }
    federation.start_server()
    homes = {site: federation.add_host(site, policy=policy).path for site in sites}
    federation.sign_roster()
    # The committee's candidates are honest and stay online.
    candidates = federation.list_committee() if plan.protection == "committee" else ()
    others, rng = [site for site in sites if site not in candidates], np.random.default_rng(plan.seed)
    attackers = set(rng.permutation(others)[:num_attackers])
    honest = [site for site in others if site not in attackers]
    dropouts = [set(rng.permutation(honest)[: round(DROPOUT_SHARE * len(sites))]) for _ in range(plan.rounds)]
    return [
        Hospital(
            home=homes[site],
            diagnoses=list(diagnoses),
            is_attacker=site in attackers,
            dropout_rounds={number for number, dropped in enumerate(dropouts, 1) if site in dropped},
        )
        for site, diagnoses in sites.items()
    ]


def _start_hosts(
    federation: LocalFederation, hospitals: Sequence[Hospital], server: str, model: str, plan: Plan
) -> None:
    """Start one process per core, and deal the hospitals to them by size."""
    by_size = sorted(hospitals, key=lambda hospital: len(hospital.diagnoses))
    num_hosts = min(os.cpu_count() or 1, MAX_HOSTS)
    for number in range(num_hosts):
        own, path = by_size[number::num_hosts], federation.folder / f"host-{number + 1}.json"
        settings = HostSettings(server=server, model=model, uses_masks=plan.protection == "masks", hospitals=own)
        write(path, settings.model_dump_json())
        federation.start_process(path.stem, [sys.executable, "-m", f"{__package__}.host", str(path)])


async def _train(
    federation: LocalFederation,
    proxy: CountingProxy,
    plan: Plan,
    initial: Model,
    console: Console,
    dashboard: DemoDashboard | None,
) -> tuple[str, list[RoundCost]]:
    """Run the plan once all sites are connected. Return the run's ID and the cost of each round."""
    meter = Meter({name: process.pid for name, process in federation.processes.items()}, proxy)

    async def run_plan() -> tuple[str, list[RoundCost]]:
        with console.status("connecting the hospitals"):
            while not all(site.connected for site in await asyncio.to_thread(federation.client.sites)):  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)
            id = await asyncio.to_thread(federation.submit, plan, initial)
        meter.end_round()  # discards the start-up
        if dashboard:
            await asyncio.to_thread(dashboard.show, federation, id)
        return id, await _follow_rounds(federation, id, meter, console)

    running = asyncio.create_task(run_plan())
    tasks = [running, *map(asyncio.create_task, (_watch_processes(federation), proxy.serve(), meter.watch_memory()))]
    done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in done:
        task.result()  # the others end only with an error
    return running.result()


async def _watch_processes(federation: LocalFederation) -> None:
    while True:
        for name, process in list(federation.processes.items()):  # another thread adds the dashboard
            if process.poll() is not None:
                raise ConnectionFailed(f"{name} exited with status {process.poll()}: {federation.log(name)[-2000:]}")
        await asyncio.sleep(POLL_SECONDS)


async def _follow_rounds(federation: LocalFederation, id: str, meter: Meter, console: Console) -> list[RoundCost]:
    """Measure each round, and restart its dropouts when it ends. Raise ``RoundFailed`` unless the run finishes."""
    costs: list[RoundCost] = []
    failures = 0
    async with operations(OperatorHome(federation.operator)) as stub:
        async for event in stub.WatchRun(operations_pb2.RunRequest(run=id)):
            if event.name == "round_committed":
                costs.append(meter.end_round())
                console.print(f"round {event.round} took {costs[-1].seconds:.0f} s")
                failures = 0
            elif "; retry " in event.detail:
                console.print(event.detail, markup=False)
                failures += 1
            else:
                continue
            if failures >= MAX_FAILURES:
                raise RoundFailed(f"the run keeps failing: {event.detail}")
            for name, process in federation.processes.items():
                if name not in ("server", "dashboard"):
                    process.send_signal(signal.SIGUSR1)
        final = await stub.ShowRun(operations_pb2.RunRequest(run=id))
    if final.state != "finished":
        raise RoundFailed(f"the run {final.state}: {final.reason}")
    return costs


def _describe_round(round: Round, cost: RoundCost) -> dict[str, Any]:
    counted = {part.site for part in round.participations if part.verdict == "accepted"}
    missing = {part.site for part in round.participations} - counted
    return {"round": round.number, "num_updates": len(counted), "missing": sorted(missing), **asdict(cost)}


def _format_result(result: Mapping[str, Any]) -> str:
    models = {
        "alone": f"one hospital alone (mean of {NUM_ALONE}), without privacy",
        "best_alone": "the best of these",
        "federated": "federated, with DP-SGD",
        "pooled": "pooled data, without privacy",
    }
    accuracies = table(
        ("model", "accuracy"), [(name, f"{result['accuracy'][key]:.3f}") for key, name in models.items()]
    )
    headings = ("round", "updates", "time (s)", "CPU (s)", "up (MB)", "down (MB)", "memory (MB)")
    rows = [
        (
            one["round"],
            one["num_updates"],
            f"{one['seconds']:.0f}",
            f"{one['server_cpu_seconds']:.1f} + {one['sites_cpu_seconds']:.0f}",
            f"{one['up_bytes'] / 1e6:.1f}",
            f"{one['down_bytes'] / 1e6:.1f}",
            f"{one['server_memory_bytes'] / 1e6:.0f} + {one['sites_memory_bytes'] / 1e6:.0f}",
        )
        for one in result["rounds"]
    ]
    return (
        f"{table(headings, rows, right=range(len(headings)))}\n"
        "CPU time and peak memory are those of the server + all hospitals.\n\n"
        f"accuracy on {result['num_test']:,} test diagnoses\n\n{accuracies}\n\n"
        f"privacy: ε = {result['epsilon']:.2f} at δ = {result['delta']:g} for each diagnosis, from the sites' ledgers"
    )
