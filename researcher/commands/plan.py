"""``foedus plan``: checks of a plan that need no server."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...core import extensions
from ...core.output import emit, escape, json_option, print_warning
from ...errors import EXIT_FAILED
from ...plan import DEFAULT_EPSILON, Plan
from .run_format import describe_notices, format_notice
from .run_summary import format_rows, summarise_budget

if TYPE_CHECKING:
    from ...models.layout import Layout
    from ...planning.check.verdict import Blocked, Runnable

MAX_SITES = 10_000
_SHOWN_ABOVE = ("protection_selected", "secagg_protected", "committee_protected")  # notes that the rows repeat


@click.group()
def plan() -> None:
    """Check a plan before submitting it.

    \b
    foedus plan check plan.toml --sites 5
    """


@plan.command()
@click.argument("path", metavar="PLAN", type=click.Path(path_type=Path, dir_okay=False))
@click.option("--sites", type=click.IntRange(1, MAX_SITES), required=True, help="Number of sites that train.")
@click.option("--model", type=click.Path(path_type=Path), help="Initial model. Overrides model in the plan.")
@click.option("--values", type=click.IntRange(1, 1 << 39), help="Number of trainable values, instead of a model file.")
@click.option(
    "--mbit",
    type=click.FloatRange(0.01, 1e6),
    default=100,
    show_default=True,
    help="The slowest site's bandwidth, in Mbit/s.",
)
@click.option(
    "--rtt-ms",
    type=click.FloatRange(0, 10_000),
    default=40,
    show_default=True,
    help="Its round-trip time to the server, in ms.",
)
@json_option
def check(
    path: Path, sites: int, model: Path | None, values: int | None, as_json: bool, mbit: float = 100, rtt_ms: float = 40
) -> None:
    """Check whether PLAN can run, and what the sites must allow. No server is needed.

    Shows who learns what, how many attackers and dropouts a round tolerates, and its traffic and time. Without a model
    file or --values, traffic is given per value. If the plan cannot run, shows the nearest plan that can and exits
    with 1.
    """
    from ...algorithms.description import list_needing_consent
    from ...algorithms.registry import algorithm_for
    from ...core.configuration import read_toml, validate
    from ...errors import ConfigError
    from ...planning.check.verdict import Blocked, check_plan
    from ...planning.defences import require_stated_epsilon
    from ...planning.noise_limit import describe_needed_records, has_noise_limit, measure_model
    from ...planning.outline import NOMINAL_LAYOUT
    from ...planning.summary import summarise_plan
    from ...privacy.committee.network import SiteLink

    if math.isnan(mbit + rtt_ms):
        raise click.UsageError("--mbit and --rtt-ms must be numbers")
    if model is not None and values is not None:
        raise click.UsageError("give --model or --values, not both")
    stated = read_toml(path)
    tabular = validate(extensions.no_code.TabularPlan, stated, str(path)) if "tabular" in stated else None
    if tabular is not None:  # the statistics affect nothing that is checked
        stated = extensions.no_code.draft_plan(tabular, sites)
    parsed = validate(Plan, stated, str(path))
    layout = _find_layout(parsed, path.parent, model, values)
    result = check_plan(stated, sites, layout or NOMINAL_LAYOUT, SiteLink(mbit * 1e6 / 8, rtt_ms / 1000))
    if not isinstance(result, Blocked):
        try:
            if tabular is not None:
                tabular.require_stated_epsilon()
            require_stated_epsilon(parsed.privacy, parsed.rounds, has_test_data=parsed.evaluation.every > 0)
        except ConfigError as error:
            result = Blocked(error, refused=True, nearest=None)
    data = {"name": parsed.name, "sites": sites, "coordinator": parsed.coordinator, "rule": parsed.aggregator.name}
    data |= {"protection": parsed.protection, "auto": parsed.protection_is_auto}
    data |= {"algorithm": parsed.algorithm.name if parsed.algorithm else "fedavg"}
    if isinstance(result, Blocked):
        data |= _describe_blocked(result, sites)
        emit(data, _format_blocked(data), as_json=as_json)
        sys.exit(EXIT_FAILED)
    data |= _describe_runnable(result, sized=layout is not None)
    fitted = result.outline.plan.model_dump(mode="json")
    data["summary"] = summary = summarise_budget(fitted) | summarise_plan(fitted)
    if layout is not None and values is None and has_noise_limit(result.outline.plan):
        summary["records"] = describe_needed_records(result.outline.plan, measure_model(layout), [1] * sites)
    data["link"] = {"mbit": mbit, "rtt_ms": rtt_ms}
    data |= {"rule": fitted["aggregator"]["name"], "protection": result.outline.plan.protection}  # for these sites
    algorithm = algorithm_for(result.outline.plan.algorithm)
    data["algorithm_needs_consent"] = algorithm is not None and bool(list_needing_consent(algorithm))
    if tabular is not None and tabular.privacy is not None:  # the draft's noise and bounds rest on made-up statistics
        data["privacy"] = (
            f"planned: ε = {tabular.privacy.target_epsilon:g} at δ = {tabular.privacy.delta:g} for the statistics, "
            "DP-SGD and evaluation together; per person if a site's table names one, otherwise per row"
        )
        data["notices"] = describe_notices(one for one in result.notices if one.code != "evaluation_private")
    if parsed.split is not None:  # only a site can compute the size of its activations
        data |= {"split": parsed.split.model_dump(), "bytes_per_round": None, "bytes_per_value": None}
    emit(data, _format_runnable(data), as_json=as_json)


def _find_layout(parsed: Plan, folder: Path, model: Path | None, num_values: int | None) -> Layout | None:
    """Return the model's layout, or None if its size is unknown. A model file must pass the checks of submission."""
    from ...models.interchange.assembly import guess_layout
    from ...models.interchange.checkpoint import is_foedus_model, open_checkpoint
    from ...models.modelfile import ModelFile
    from ...planning.outline import make_flat_layout

    if num_values is not None:
        return make_flat_layout(num_values)
    if model is None and not (parsed.model and (folder / parsed.model).exists()):
        return None
    path = model or folder / parsed.model
    if not is_foedus_model(path):
        layout = guess_layout(open_checkpoint(path))
        print_warning(f"{path} does not say which tensors the task trains, so all of them are counted")
        return layout
    file = ModelFile.open(path)
    file.require_finite()
    return file.layout


def _describe_blocked(result: Blocked, num_sites: int) -> dict[str, Any]:
    nearest = result.nearest and {
        "changes": dict(result.nearest.changes),
        "sites": result.nearest.num_sites,
        "text": result.nearest.describe(num_sites),
    }
    reason = {"reason": str(result.error), "hint": result.error.hint, "rules": list(result.error.rules)}
    return {"can_run": False, "refused_at_submission": result.refused, **reason, "nearest": nearest}


def _describe_runnable(result: Runnable, *, sized: bool) -> dict[str, Any]:
    from ...planning.review import list_strict_exposures

    outline = result.outline
    traffic, num_values = asdict(result.traffic), outline.layout.num_trainable
    return {
        "can_run": True,
        "round": {"sites": outline.num_invited, "quorum": outline.quorum, "sites_needed": outline.num_needed},
        "mixing": outline.plan.gossip.mixing if outline.plan.gossip else None,
        "learns": dict(result.learns),
        "tolerates": asdict(result.tolerance),
        "budget_needed": _find_budget_needed(outline.plan),
        "strict_refusal": result.strict_refusal,
        "strict_exposures": list(list_strict_exposures(outline.plan, outline.num_sites).values()),
        "strict_uploads": result.strict_uploads,
        "privacy": result.privacy,
        "model_values": num_values if sized else None,
        "bytes_per_round": traffic if sized else None,
        "seconds_per_round": result.seconds if sized else None,
        "bytes_per_value": {key: round(size / num_values, 2) for key, size in traffic.items()},
        "notices": describe_notices(result.notices),
    }


def _find_budget_needed(plan: Plan) -> str | None:
    """Return the value of ``--max-epsilon`` that a plan needs, if the default budget is known not to cover it."""
    privacy = plan.example_privacy
    if privacy is None:
        return "none" if plan.trains and not plan.noises_sum else None
    return f"{privacy.target_epsilon:g}" if (privacy.target_epsilon or 0) > DEFAULT_EPSILON else None


def _format_blocked(data: dict[str, Any]) -> str:
    nearest = data["nearest"]["text"] if data["nearest"] else "none found"
    rows = [("reason", data["reason"]), *([("hint", data["hint"])] if data["hint"] else []), ("nearest", nearest)]
    return "\n".join([f"{data['name']} cannot run with {_count(data['sites'], 'site')}", *format_rows(rows)])


def _format_runnable(data: dict[str, Any]) -> str:
    tolerates, round, gossip = data["tolerates"], data["round"], data["coordinator"] == "gossip"
    protection = f"gossip with {data['mixing']} mixing" if gossip else data["protection"]
    rows = [
        ("protection", protection + ' (selected by "auto")' * (data["auto"] and data["protection"] != "none")),
        (
            "rounds",
            f"{data['coordinator']}, {data['rule']}, {_count(round['sites'], 'site')}, quorum {round['quorum']}",
        ),
        *(
            ("" if row else "who learns", f"{party}: {text}")
            for row, (party, text) in enumerate(data["learns"].items())
        ),
        ("tolerates", _count(tolerates["attackers"], "Byzantine site") + " among a site's neighbours" * gossip),
        ("", f"{_count(tolerates['dropouts'], 'dropout')} during a round"),
        ("", f"{_count(tolerates['offline'], 'site')} offline when a round starts"),
        *(("", text) for text in _format_members(tolerates)),
        *(("" if row else "traffic", text) for row, text in enumerate(_format_traffic(data))),
        *_format_time(data),
        *(("" if row else "policies", text) for row, text in enumerate(_describe_policies(data))),
    ]
    notices = [notice for notice in data["notices"] if notice["code"] not in _SHOWN_ABOVE]
    notices.sort(key=lambda notice: notice["level"] == "warning")  # last, where a terminal shows them
    heading = f"{data['name']} can run with {_count(data['sites'], 'site')}"
    sections = [
        [heading, *format_rows(data["summary"].items())],
        format_rows(rows),
        [escape(format_notice(notice)) for notice in notices],
    ]
    return "\n\n".join("\n".join(lines) for lines in sections if lines)


def _describe_policies(data: dict[str, Any]) -> list[str]:
    """Return what each site must change in its default policy, or that it need not."""
    needs = list(_list_policy_changes(data))
    lines = needs or ["sites with the default policy accept, once their administrators approve"]
    if data["strict_exposures"]:
        lines.append("each administrator is asked to accept that the study can expose the site's update")
    if data["strict_uploads"]:
        lines.append(f"a round waits for {data['strict_uploads']} updates, unless the sites have the profile open")
    return lines


def _list_policy_changes(data: dict[str, Any]) -> Iterator[str]:
    if data["budget_needed"] is not None:
        yield f"sites must set --max-epsilon {data['budget_needed']}"
    if "split" in data:
        needed = "activations" if data["split"]["head"] else "activations-and-labels"
        yield f'sites must set split_learning = "{needed}" for the task'
    if data["algorithm_needs_consent"]:
        yield f'sites must add "{data["algorithm"]}" to algorithms'
    if data["protection"] == "homomorphic":
        yield 'sites must add "homomorphic" to protections'
    elif data["coordinator"] == "gossip" and not data["strict_exposures"]:
        yield "sites must allow each other under [peers], and set --profile open"
    elif data["strict_refusal"] and not data["strict_exposures"]:
        yield f"sites refuse unless they set --profile open: {data['strict_refusal']}"


def _format_members(tolerates: dict[str, Any]) -> list[str]:
    if (substitutes := tolerates["substitutes"]) is None:
        return []
    lines = [f"{_count(tolerates['missing_updates'], 'missing update')} while four committee members stay connected"]
    if substitutes:
        return [*lines, f"{_count(substitutes, 'failed committee member')}, with the proposed substitutes"]
    return [*lines, "no failed committee member: rounds wait for all four, unless the roster names a substitute"]


def _format_traffic(data: dict[str, Any]) -> list[str]:
    if "split" in data:
        return ["activations and their gradients in every step; 'foedus site preview' shows their size"]
    if data["model_values"] is None:
        sizes = {key: f"{size:.3g}" if size < 1000 else f"{size:,.0f}" for key, size in data["bytes_per_value"].items()}
        lines = ["in bytes per model value and round (pass --model or --values for totals):"]
    else:
        sizes = {key: _format_bytes(size) for key, size in data["bytes_per_round"].items()}
        lines = [f"per round, for {data['model_values']:,} trainable values:"]
    lines.append(f"a site sends {sizes['site_sends']} and receives {sizes['site_receives']}")
    if data["protection"] == "committee":
        lines.append(f"a member also sends {sizes['member_sends']} and receives {sizes['member_receives']}")
    relays = data["protection"] == "committee" or data["coordinator"] == "gossip"
    return [*lines, f"the server moves {sizes['server_total']}" + ", less with direct links between sites" * relays]


def _format_time(data: dict[str, Any]) -> list[tuple[str, str]]:
    seconds, link = data["seconds_per_round"], data["link"]
    if seconds is None:
        return []
    duration = f"{seconds:.2g} s"
    if seconds >= 99:
        duration = f"{seconds / 60:,.1f} min"
    links = f"{link['mbit']:g} Mbit/s and {link['rtt_ms']:g} ms (--mbit, --rtt-ms)"
    return [("time", f"about {duration} per round at {links}, plus training and evaluation")]


def _format_bytes(size: float) -> str:
    for unit in ("bytes", "kB", "MB", "GB"):
        if size < 999.5:
            return f"{size:.3g} {unit}"
        size /= 1000
    return f"{size:,.1f} TB"


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"
