"""The heart federation, live: a server and four hospitals as processes, and the table at the end.

A fifth site may attack it, and a robust rule may hold against that. Or the hospitals train with differential privacy.
Another coordinator than the synchronous one may lead them.
"""

from __future__ import annotations

import asyncio
import json
import math
import time
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rich.console import Console

from ...client_sdk.home import SiteHome
from ...core import configuration
from ...core.files import write
from ...core.name_lookup import nearest
from ...core.output import table
from ...errors import ConfigError
from ...modelfile import ModelFile, write_model
from ...plan import AggregatorPlan, ExamplePrivacy, Plan
from ...protos.v1 import common_pb2, operations_pb2
from ...server.commands.report import render
from ...server.commands.run_format import describe_run
from ...server.credentials import OperatorHome
from ...server.operator import ask, operations, show
from ...server.validation import validate_plan
from ...simulations.local import LocalFederation
from ..display import RunDisplay, open_demo_folder, watch
from .attacker import ATTACKS
from .baseline import Quality, evaluate_model, heart_plan, train_centralised, train_federated, train_local
from .budget import make_policy, read_epsilon, read_guarantee
from .coordinated import remove_masks, switch_coordinator
from .data import FEATURES, HOSPITALS
from .scaling import Scaling, expected_scaling, parse_scaling, scaling_query
from .task import initial_model

ENTRY = "foedus.examples.heart.task:task_for"
RECORDS_ENTRY = "foedus.examples.heart.records:records_for"
ATTACKER_ENTRY = "foedus.examples.heart.attacker:task_for"
ATTACKER = "attacker"
SECAGG_NOTE = (
    "The server sees the sum of the hospitals' updates and their pooled metrics, but those of no single hospital. "
    "Two hospitals that compared their updates would be left with the sum of the other two."
)
NO_SECAGG_NOTE = "This run has no secure aggregation: the server sees each hospital's updates and metrics."
GOSSIP_NOTE = (
    "Each hospital sends its model to two others, sealed, and mixes it with theirs. The server leads the rounds and "
    "has no model but the untrained one."
)
PRIVACY_NOTE = (
    "Each hospital trains by DP-SGD: whoever sees all models of the run can hardly tell whether a patient was in it. "
    "Metrics on its test patients are noised too. Its own policy allows as much as this run costs, and no more."
)
CLIP = 0.5  # no hospital's update is longer than 0.3
RULES_WITHOUT_NNM = ("mean", "fltrust", "foolsgold")  # what these compare is not to be mixed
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
) -> None:
    """Train, compare, print; write the result as JSON if asked to.

    With ``attack`` a malicious site takes part; all figures are the hospitals' own nevertheless. With ``private`` the
    hospitals train by DP-SGD, and are compared with themselves without it. Under another ``coordinator`` each trains
    about as often.

    Raises:
        ConfigError: ``keep`` exists already, or there is no such attack, aggregator or coordinator, or it needs more
            sites, or cannot be had with privacy.
        RoundFailed: the run did not finish.
    """
    console, begun = Console(stderr=True), time.monotonic()
    example = build_plan(rounds, attack, aggregator, private=private)
    plan = switch_coordinator(example, coordinator, example.cohort.minimum)
    privacy = plan.example_privacy
    policy = make_policy(privacy) | ({"peers": {"*": "any"}} if plan.gossip else {})
    sites = {hospital: (ENTRY, {"hospital": hospital}) for hospital in HOSPITALS}
    if attack:
        sites[ATTACKER] = (ATTACKER_ENTRY, {"attack": attack})
    with open_demo_folder(keep, "foedus-heart-") as folder, LocalFederation(folder, name="hospitals") as federation:
        with console.status("starting a server and four hospitals"):
            federation.start_server()
            for site, (entry, parameters) in sites.items():
                federation.add_site(site, entry, {**parameters, "split": split}, policy=policy)
                if site in HOSPITALS and not privacy:  # exact answers would undo it
                    asked = {"columns": FEATURES, "min_sites": len(HOSPITALS)}
                    federation.open_records(site, RECORDS_ENTRY, {"hospital": site, "split": split}, policy=asked)
                federation.start_site(site)
            federation.sign_roster()
        scaling = expected_scaling() if privacy else _scaling(federation, console)
        console.print(GOSSIP_NOTE if plan.gossip else SECAGG_NOTE if plan.protection == "masks" else NO_SECAGG_NOTE)
        if privacy:
            console.print(PRIVACY_NOTE)
        id = federation.submit(plan, initial_model(scaling, plan.seed))
        progress = RunDisplay(plan.rounds, {site: NAMES[site] for site in sites}, "hospital")
        finished = asyncio.run(watch(federation.operator, id, progress, console))
        path = folder / "model.safetensors"
        if plan.gossip:
            sha256 = write_model(path, federation.own_model(HOSPITALS[0], id)).digest()
        else:
            sha256 = federation.fetch(id, "last", path)
        federated = evaluate_model(ModelFile.open(path).read(), split)
        counted, left_out = asyncio.run(_judged(federation, id))
        spent = {hospital: read_epsilon(SiteHome(folder / hospital)) for hospital in HOSPITALS} if privacy else {}
        ledgers = {hospital: read_guarantee(SiteHome(folder / hospital)) for hospital in spent}
        shown = describe_run(ask(federation.operator, lambda stub: show(stub, id)))
        if keep:
            write(folder / "report.html", render(shown))
    with console.status("training the models to compare with"):
        ordinary = example.model_copy(update={"privacy": None})
        without_privacy = evaluate_model(train_federated(split, ordinary), split) if privacy else None
        pooled = evaluate_model(train_centralised(split, ordinary), split)
        own = {hospital: evaluate_model(train_local(hospital, split, ordinary), split) for hospital in HOSPITALS}
    seconds = time.monotonic() - begun
    print(_comparison(federated, without_privacy, pooled, own))
    if plan.buffer:
        each = ", ".join(f"{NAMES[site]} {num_updates}" for site, num_updates in counted.items())
        print(f"{finished.round} models, each as soon as {plan.buffer.size} updates were there; sent were: {each}")
    for site, rounds_left_out in left_out.items():
        print(f"{NAMES[site]} was left out in {len(rounds_left_out)} of {finished.round} rounds")
    if privacy:
        print(f"\nrun: {shown['privacy']}")
        for hospital, guarantee in ledgers.items():
            print(f"ledger of {NAMES[hospital]}: {guarantee}")
        print("The table is computed from the public data outside the federation, without noise.")
    if json_file:
        result = _result(finished.round, federated, pooled, own, sha256, seconds) | {
            "coordinator": plan.coordinator,
            "updates": counted,
            "protection": plan.protection,
            "aggregator": plan.aggregator.name,
            "pre": plan.aggregator.pre,
            "attack": attack,
            "attacker": ATTACKER if attack else None,
            "left_out": left_out,
            "evaluation": shown["rounds"][-1]["evaluation_metrics"],
            "privacy": _privacy(privacy, without_privacy, spent),
        }
        write(json_file, json.dumps(result, indent=2) + "\n")


def build_plan(rounds: int | None, attack: str | None, aggregator: str | None, *, private: bool = False) -> Plan:
    """The example's plan, changed as asked: under attack, one of five sites lies, and all five are waited for.

    The hospitals are not alike: before a robust rule looks, each update is mixed with its nearest
    neighbours, or Krum and its kin would keep two hospitals and leave out the others.

    Raises:
        ConfigError: there is no such attack or aggregator, or it needs more sites; or an attack is to be private.
    """
    if attack and private:
        raise ConfigError("an attacker does not train with privacy", hint="leave out one of the two")
    if attack and attack not in ATTACKS:
        raise ConfigError(f"there is no attack {attack!r}", hint=nearest(attack, ATTACKS))
    plan = heart_plan("private_plan" if private else "plan")
    num_attackers = 1 if attack else 0
    cohort = plan.cohort.model_copy(update={"minimum": len(HOSPITALS) + num_attackers})
    changed = plan.model_copy(update={"rounds": rounds or plan.rounds, "cohort": cohort})
    if aggregator and aggregator != plan.aggregator.name:
        wanted = {
            "name": aggregator,
            "f": num_attackers,
            "pre": () if aggregator in RULES_WITHOUT_NNM else ("nnm",),
            "clip": CLIP if aggregator == "centered-clipping" else None,
            "reference": HOSPITALS[0] if aggregator == "fltrust" else None,
        }
        robust = configuration.validate(AggregatorPlan, wanted, "the aggregator")
        changed = remove_masks(changed).model_copy(update={"aggregator": robust})
    validate_plan(changed)
    return changed


async def _judged(federation: LocalFederation, id: str) -> tuple[dict[str, int], dict[str, list[int]]]:
    """How many updates of each site counted, and the rounds in which one came and did not."""
    counted: Counter[str] = Counter()
    left_out: dict[str, list[int]] = {}
    async with operations(OperatorHome(federation.operator)) as stub:
        async for round in stub.ListRounds(operations_pb2.RunRequest(run=id)):
            for part in round.participations:
                if part.phase == common_pb2.PHASE_TRAIN and part.verdict == "rejected":
                    left_out.setdefault(part.site, []).append(round.number)
                counted[part.site] += part.phase == common_pb2.PHASE_TRAIN and part.verdict == "accepted"
    return dict(sorted(counted.items())), left_out


def _scaling(federation: LocalFederation, console: Console) -> Scaling:
    with console.status("finding out in a secure sum how the features are scaled"):
        return parse_scaling(federation.ask(scaling_query(len(HOSPITALS))))


def _comparison(
    federated: Quality, without_privacy: Quality | None, pooled: Quality, own: Mapping[str, Quality]
) -> str:
    rows = [("federated", federated), ("all data in one place", pooled)]
    if without_privacy:
        rows[:1] = [("federated, with privacy", federated), ("federated, without", without_privacy)]
    rows += [(f"{NAMES[hospital]} alone", measured) for hospital, measured in own.items()]
    lines = [
        (
            name,
            *(_cell(measured.hospital_accuracy[h], measured.hospital_auc[h]) for h in HOSPITALS),
            _cell(measured.accuracy, measured.auc),
        )
        for name, measured in rows
    ]
    headings = ("model", *(NAMES[hospital] for hospital in HOSPITALS), "all hospitals")
    return f"accuracy (AUC) on {federated.num_patients} test patients\n\n{table(headings, lines)}"


def _privacy(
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


def _result(
    rounds: int, federated: Quality, pooled: Quality, own: Mapping[str, Quality], sha256: str, seconds: float
) -> dict[str, Any]:
    return {
        "rounds": rounds,
        "accuracy": federated.accuracy,
        "auc": federated.auc,
        "centralised_accuracy": pooled.accuracy,
        "centralised_auc": pooled.auc,
        "local_accuracy": {hospital: measured.accuracy for hospital, measured in own.items()},
        "per_site": {
            hospital: {
                "accuracy": federated.hospital_accuracy[hospital],
                "auc": _number(federated.hospital_auc[hospital]),
                "centralised_accuracy": pooled.hospital_accuracy[hospital],
                "own_model_accuracy": own[hospital].hospital_accuracy[hospital],
            }
            for hospital in HOSPITALS
        },
        "model_sha256": sha256,
        "seconds": round(seconds, 2),
    }


def _cell(accuracy: float, auc: float) -> str:
    # A hospital whose test patients are all ill has no AUC.
    return f"{accuracy:.3f} ({'  -  ' if math.isnan(auc) else f'{auc:.3f}'})"


def _number(value: float) -> float | None:
    return None if math.isnan(value) else value
