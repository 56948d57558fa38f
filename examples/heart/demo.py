"""The heart demo: a server and four hospitals in separate processes, compared with baselines.

Options add a Byzantine site, robust aggregation, differential privacy, or asynchronous or gossip training.
"""

from __future__ import annotations

import asyncio
import json
import math
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.console import Console

from ...client_sdk.home import SiteHome
from ...core import configuration
from ...core.files import write
from ...core.name_lookup import nearest
from ...core.output import table
from ...errors import ConfigError
from ...models.modelfile import ModelFile, write_model
from ...plan import ROBUST, AggregatorPlan, ExamplePrivacy, Plan
from ...planning.rule_choice import choose_rule
from ...planning.validation import validate_plan
from ...privacy.committee.limits import RULES, count_fewest_sites
from ...protos.v1 import common_pb2, operations_pb2
from ...server.api.credentials import OperatorHome
from ...server.api.operator import ask, operations, show
from ...server.commands.report import render
from ...server.commands.run_format import describe_run
from ...simulations.local import LocalFederation
from ..display import RunDisplay, open_demo_folder, watch
from .attacker import ATTACKS
from .baseline import Quality, evaluate_model, heart_plan, train_centralised, train_federated, train_local
from .budget import make_policy, read_epsilon, read_guarantee
from .coordinated import remove_masks, switch_coordinator
from .data import FEATURES, HOSPITALS
from .protection import choose_protection, describe_protection
from .scaling import Scaling, expected_scaling, parse_scaling, scaling_query
from .task import initial_model

if TYPE_CHECKING:
    from ..dashboard import DemoDashboard

ENTRY = "foedus.examples.heart.task:task_for"
RECORDS_ENTRY = "foedus.examples.heart.records:records_for"
ATTACKER_ENTRY = "foedus.examples.heart.attacker:task_for"
ATTACKER = "attacker"
PRIVACY_NOTE = (
    "Each hospital trains with DP-SGD, which limits what the models reveal about any one patient. Test metrics are "
    "noised too. Each hospital's privacy budget covers exactly this run."
)
CLIP = 0.5  # honest updates have a norm of at most 0.3
RULES_WITHOUT_NNM = ("mean", "fltrust", "foolsgold")  # these rules need unmixed updates
NAMES = {
    "cleveland": "Cleveland",
    "hungary": "Hungary",
    "switzerland": "Switzerland",
    "va-long-beach": "VA Long Beach",
    ATTACKER: "the attacker",
}


def run(
    *,
    rounds: int | None,
    split: int,
    keep: Path | None,
    json_file: Path | None,
    attack: str | None = None,
    aggregator: str | None = None,
    private: bool = False,
    coordinator: str = "synchronous",
    plain: bool = False,
    dashboard: DemoDashboard | None = None,
) -> None:
    """Run the demo and print the comparison. The arguments are the options of ``foedus demo heart``.

    Reported metrics cover only the hospitals, even under attack. ``private`` adds a non-private federated baseline.

    Raises:
        ConfigError: ``keep`` already exists, or the options are unknown or incompatible.
        RoundFailed: The run did not finish.
    """
    console, start = Console(stderr=True), time.monotonic()
    choice = choose_rule(build_plan(rounds, attack, aggregator, private=private, plain=plain))
    example = choice.plan
    plan = switch_coordinator(example, coordinator, example.cohort.minimum)
    privacy = plan.example_privacy
    policy = make_policy(privacy) | ({"peers": {"*": "any"}} if plan.gossip else {})
    sites = {hospital: (ENTRY, {"hospital": hospital}) for hospital in HOSPITALS}
    if attack:
        sites[ATTACKER] = (ATTACKER_ENTRY, {"attack": attack})
    with ExitStack() as stack:
        folder = stack.enter_context(open_demo_folder(keep, "foedus-heart-"))
        federation = stack.enter_context(LocalFederation(folder, name="hospitals"))
        with console.status("starting a server and four hospitals"):
            federation.start_server()
            for site, (entry, parameters) in sites.items():
                federation.add_site(site, entry, {**parameters, "split": split}, policy=policy)
                if site in HOSPITALS and not privacy:  # exact statistics would break the DP guarantee
                    analytics = {"columns": FEATURES, "min_sites": len(HOSPITALS)}
                    federation.open_records(site, RECORDS_ENTRY, {"hospital": site, "split": split}, policy=analytics)
                federation.start_site(site)
            federation.sign_roster()
        scaling = expected_scaling() if privacy else _query_scaling(federation, console)
        candidates = [NAMES[site] for site in federation.list_committee()]
        console.print(describe_protection(plan, len(sites), candidates), soft_wrap=True)
        if choice.notice:
            console.print(choice.notice.text, soft_wrap=True)
        if privacy:
            console.print(PRIVACY_NOTE)
        id = federation.submit(plan, initial_model(scaling, plan.seed))
        if dashboard:
            dashboard.show(federation, id)
        progress = RunDisplay(plan.rounds, {site: NAMES[site] for site in sites}, "hospital")
        finished = asyncio.run(watch(federation.operator, id, progress, console))
        path = folder / "model.safetensors"
        if plan.gossip:
            sha256 = write_model(path, federation.own_model(HOSPITALS[0], id)).digest()
        else:
            sha256 = federation.fetch(id, "last", path)
        federated = evaluate_model(ModelFile.open(path).read(), split)
        accepted, excluded = asyncio.run(_count_updates(federation, id))
        spent = {hospital: read_epsilon(SiteHome(folder / hospital)) for hospital in HOSPITALS} if privacy else {}
        ledgers = {hospital: read_guarantee(SiteHome(folder / hospital)) for hospital in spent}
        summary = describe_run(ask(federation.operator, lambda stub: show(stub, id)))
        if keep:
            write(folder / "report.html", render(summary))
        if dashboard:
            dashboard.keep_running(stack)
    with console.status("training the baselines"):
        non_private = example.model_copy(update={"privacy": None})
        without_privacy = evaluate_model(train_federated(split, non_private), split) if privacy else None
        pooled = evaluate_model(train_centralised(split, non_private), split)
        local = {hospital: evaluate_model(train_local(hospital, split, non_private), split) for hospital in HOSPITALS}
    seconds = time.monotonic() - start
    print(_format_comparison(federated, without_privacy, pooled, local))
    if plan.buffer:
        each = ", ".join(f"{NAMES[site]} {num_updates}" for site, num_updates in accepted.items())
        print(f"{finished.round} models from buffers of {plan.buffer.size} updates; updates per site: {each}")
    for site, excluded_rounds in excluded.items():
        print(f"{NAMES[site]} was excluded in {len(excluded_rounds)} of {finished.round} rounds")
    if privacy:
        print(f"\nrun: {summary['privacy']}")
        for hospital, guarantee in ledgers.items():
            print(f"ledger of {NAMES[hospital]}: {guarantee}")
        print("The table is computed from the public data outside the federation, without noise.")
    if json_file:
        result = _summarise_result(finished.round, federated, pooled, local, sha256, seconds) | {
            "coordinator": plan.coordinator,
            "updates": accepted,
            "protection": plan.protection,
            "aggregator": plan.aggregator.name,
            "pre": plan.aggregator.pre,
            "attack": attack,
            "attacker": ATTACKER if attack else None,
            "left_out": excluded,
            "evaluation": summary["rounds"][-1]["evaluation_metrics"],
            "privacy": _summarise_privacy(privacy, without_privacy, spent),
        }
        write(json_file, json.dumps(result, indent=2) + "\n")


def build_plan(
    rounds: int | None, attack: str | None, aggregator: str | None, *, private: bool = False, plain: bool = False
) -> Plan:
    """Build the plan for the given options. Under attack, each round selects all five sites.

    A robust rule runs over the committee if the committee supports it, unless ``plain`` is set. On plain updates it is
    preceded by nearest-neighbour mixing (NNM), which helps on the hospitals' non-IID data: without it, Krum and
    Multi-Krum keep one or two hospitals and exclude the others. "robust" is left for ``choose_rule``.
    """
    if attack and attack not in ATTACKS:
        raise ConfigError(f"there is no attack {attack!r}", hint=nearest(attack, ATTACKS))
    plan = heart_plan("private_plan" if private else "plan")
    num_attackers = 1 if attack else 0
    cohort = plan.cohort.model_copy(update={"minimum": len(HOSPITALS) + num_attackers})
    changed = plan.model_copy(update={"rounds": rounds or plan.rounds, "cohort": cohort})
    if aggregator == ROBUST:
        changed = choose_protection(changed, aggregator=AggregatorPlan(name=ROBUST))
    elif aggregator and aggregator != plan.aggregator.name:
        plain = plain or aggregator not in RULES
        settings = {
            "name": aggregator,
            "f": num_attackers,
            "pre": ("nnm",) if plain and aggregator not in RULES_WITHOUT_NNM else (),
            "clip": CLIP if aggregator == "centered-clipping" else None,
            "reference": HOSPITALS[0] if aggregator == "fltrust" else None,
        }
        robust = configuration.validate(AggregatorPlan, settings, "the aggregator")
        if not plain and (fewest := count_fewest_sites(robust)) > cohort.minimum:  # the run would wait for more
            raise ConfigError(f"{aggregator} needs {fewest} sites, but the demo has {cohort.minimum}")
        changed = choose_protection(changed, aggregator=robust)
    if plain:
        changed = remove_masks(changed)
    validate_plan(changed)
    return changed


async def _count_updates(federation: LocalFederation, id: str) -> tuple[dict[str, int], dict[str, list[int]]]:
    """Return each site's number of accepted updates, and the rounds in which its update was excluded."""
    accepted: Counter[str] = Counter()
    excluded: dict[str, list[int]] = {}
    async with operations(OperatorHome(federation.operator)) as stub:
        async for round in stub.ListRounds(operations_pb2.RunRequest(run=id)):
            for part in round.participations:
                if part.phase == common_pb2.PHASE_TRAIN and part.verdict == "rejected":
                    excluded.setdefault(part.site, []).append(round.number)
                accepted[part.site] += part.phase == common_pb2.PHASE_TRAIN and part.verdict == "accepted"
    return dict(sorted(accepted.items())), excluded


def _query_scaling(federation: LocalFederation, console: Console) -> Scaling:
    with console.status("computing feature statistics with secure aggregation"):
        return parse_scaling(federation.ask(scaling_query(len(HOSPITALS))))


def _format_comparison(
    federated: Quality, without_privacy: Quality | None, pooled: Quality, local: Mapping[str, Quality]
) -> str:
    rows = [("federated", federated), ("centralised", pooled)]
    if without_privacy:
        rows[:1] = [("federated, with privacy", federated), ("federated, without privacy", without_privacy)]
    rows += [(f"{NAMES[hospital]} alone", scores) for hospital, scores in local.items()]
    lines = [
        (
            name,
            *(_format_cell(scores.hospital_accuracy[h], scores.hospital_auc[h]) for h in HOSPITALS),
            _format_cell(scores.accuracy, scores.auc),
        )
        for name, scores in rows
    ]
    headings = ("model", *(NAMES[hospital] for hospital in HOSPITALS), "all hospitals")
    return f"accuracy (AUC) on {federated.num_patients} test patients\n\n{table(headings, lines)}"


def _summarise_privacy(
    privacy: ExamplePrivacy | None, without: Quality | None, spent: Mapping[str, float]
) -> dict[str, Any] | None:
    if privacy is None or without is None:
        return None
    return {
        "epsilon": privacy.target_epsilon,
        "delta": privacy.delta,
        "clip_norm": privacy.clip_norm,
        "accuracy_without": without.accuracy,
        "auc_without": without.auc,
        "spent": spent,
    }


def _summarise_result(
    rounds: int, federated: Quality, pooled: Quality, local: Mapping[str, Quality], sha256: str, seconds: float
) -> dict[str, Any]:
    return {
        "rounds": rounds,
        "accuracy": federated.accuracy,
        "auc": federated.auc,
        "centralised_accuracy": pooled.accuracy,
        "centralised_auc": pooled.auc,
        "local_accuracy": {hospital: scores.accuracy for hospital, scores in local.items()},
        "per_site": {
            hospital: {
                "accuracy": federated.hospital_accuracy[hospital],
                "auc": _nan_to_none(federated.hospital_auc[hospital]),
                "centralised_accuracy": pooled.hospital_accuracy[hospital],
                "own_model_accuracy": local[hospital].hospital_accuracy[hospital],
            }
            for hospital in HOSPITALS
        },
        "model_sha256": sha256,
        "seconds": round(seconds, 2),
    }


def _format_cell(accuracy: float, auc: float) -> str:
    # A hospital whose test patients are all ill has no AUC.
    return f"{accuracy:.3f} ({'  -  ' if math.isnan(auc) else f'{auc:.3f}'})"


def _nan_to_none(value: float) -> float | None:
    return None if math.isnan(value) else value
