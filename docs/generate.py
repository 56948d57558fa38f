"""Generate the Python, command-line, TOML and error references, and the table of plan combinations, from the code.

``python docs/generate.py`` rewrites the pages in ``docs/reference``; with ``--check`` it fails if one is out of date.
Either way it fails if a key, option or public name has no description.
"""

from __future__ import annotations

import ast
import importlib
import importlib.util
import inspect
import json
import re
import sys
import textwrap
from collections.abc import Iterable, Iterator
from functools import cache
from itertools import chain
from pathlib import Path
from typing import Any, get_args

import click
from foedus import cli, errors
from foedus.aggregators.registry import list_rules
from foedus.algorithms.registry import BUILT_IN
from foedus.algorithms.tuning.algorithm import AutoTune
from foedus.client_sdk.config import SiteConfig
from foedus.client_sdk.policy import Policy
from foedus.core.protections import MODES, Access
from foedus.errors import ConfigError
from foedus.plan import Plan
from foedus.planning.capabilities import COORDINATORS, SETTINGS, Coordination, find_missing
from foedus.planning.check.verdict import Runnable, check_plan, require_runnable
from foedus.planning.consents import CONSENTS
from foedus.planning.effects import CONDITIONS
from foedus.planning.requirements import DEFAULT_REQUIREMENTS, DP_SGD_EPSILON, STRICT_REQUIREMENTS
from foedus.planning.resolver import fit_plan
from foedus.planning.tabular.plan import TabularPlan
from foedus.privacy.analytics.query import Query
from foedus.server.config import ServerConfig
from foedus.simulations.scenarios.settings import Scenario
from pydantic import BaseModel
from pydantic_core import to_jsonable_python

ROOT = Path(__file__).resolve().parents[1]
FORMATS: dict[str, tuple[str, type[BaseModel]]] = {
    "plan": ("Plan files", Plan),
    "tabular-plan": ("Tabular plan files", TabularPlan),
    "query": ("Analytics query files", Query),
    "scenario": ("Simulation scenario files", Scenario),
    "server-config": ("Server configuration", ServerConfig),
    "site-config": ("Site configuration", SiteConfig),
    "policy": ("Site policy", Policy),
}
# The modules of the Python reference, each with the names to document besides its ``__all__``.
API = {
    "foedus": "",
    "foedus.server.api.client": "Client",
    "foedus.server.api.results": (
        "RunSummary Run AmendedRun Round Participation SiteShare Notice Event FetchedModel Deletion Member "
        "RunReview SiteReview AuditEntry QuerySummary QueryResult QuerySite"
    ),
    "foedus.server.api.trackers.points": "Tracker",
    "foedus.privacy.analytics.answer": "Answers Answer Estimate",
    "foedus.privacy.analytics.analyses.results": "Results Result Table Heading Figure",
    "foedus.client_sdk.task": "Task Measurement",
    "foedus.client_sdk.results": "SiteModel",
    "foedus.client_sdk.tabular.scoring": "Predictions",
    "foedus.client_sdk.losses": "",
    "foedus.client_sdk.tasks.huggingface.lora": "",
    "foedus.client_sdk.training.conversion": "load_model",
    "foedus.models.modelfile": "Model ModelFile write_model",
    "foedus.models.layout": "Layout TensorSpec",
    "foedus.aggregators": "",
    "foedus.aggregators.protocols": "PlainRule DistanceRule SampleRule",
    "foedus.algorithms.interface": "",
    "foedus.privacy": "",
    "foedus.simulations.history": "History Round",
    "foedus.simulations.partitions": "",
    "foedus.simulations.attacks": "",
    "foedus.simulations.virtual.fleet": "Fleet Machine Line",
    "foedus.simulations.virtual.federation": "VirtualFederation",
    "foedus.simulations.local": "LocalFederation",
    "foedus.simulations.launch": "RunningFederation",
    "foedus.simulations.flower": "",
}
# Keys whose value is derived when a file omits them, whatever default the model declares.
DERIVED = {
    "Scenario": ("name", "command"),
    **dict.fromkeys(("Sum", "Mean", "Variance"), ("scale",)),
}
RULE_OPTIONS: dict[str, dict[str, Any]] = {"fltrust": {"reference": "site"}, "centered-clipping": {"clip": 1.0}}
ALGORITHM_OPTIONS: dict[str, dict[str, Any]] = {}  # values of required options
ALGORITHM_SETTINGS: dict[str, dict[str, Any]] = {  # the rows of the table of algorithms
    "`masks`": {"protection": "masks"},
    "`committee`, with the median": {"protection": "committee", "aggregator": {"name": "median", "f": 1}},
    "Plain median": {"aggregator": {"name": "median", "f": 1}},
    "DP-SGD": {"privacy": {"unit": "example", "noise_multiplier": 1.0}},
    "Central DP": {"privacy": {"unit": "site", "noise_multiplier": 1.0, "clip_norm": 1.0}, "cohort": {"count": 10}},
    "Distributed DP": {"protection": "masks", "secure": {"noise": "skellam", "noise_multiplier": 1.0}},
    "Sampled cohort": {"cohort": {"count": 5}},
    "Late updates kept": {"cohort": {"minimum": 10, "late": "keep"}},
    "Asynchronous": {"coordinator": "asynchronous", "buffer": {"size": 5}},
    "Gossip": {"coordinator": "gossip", "gossip": {"topology": "ring"}},
    "Server optimizer": {"server_optimizer": {"name": "fedadam"}},
    "Local momentum": {"training": {"epochs": 1, "momentum": 0.9}},
    "Local Adam": {"training": {"epochs": 1, "optimizer": "adam"}},
    "Learning rate schedule": {"training": {"epochs": 1, "schedule": "cosine"}},
    "`proximal_mu`": {"training": {"epochs": 1, "proximal_mu": 0.1}},
    "`auto` compression": {"compression": {"name": "auto"}},
    "`int8` uploads": {"compression": {"name": "int8"}},
    "`top-k` uploads": {"compression": {"name": "top-k"}},
    "`random-k` uploads": {"compression": {"name": "random-k"}},
    "`int8` downloads": {"compression": {"download": "int8"}},
}
EXIT_STATUSES = {
    0: "success",
    errors.EXIT_FAILED: "the run or command failed",
    errors.EXIT_USAGE: "invalid usage or configuration",
    errors.EXIT_UNREACHABLE: "connection or authentication failed",
    errors.EXIT_TIMEOUT: "timeout",
    errors.EXIT_REFUSED: "refused by policy",
    errors.EXIT_BUG: "a bug in foedus; please report it with the traceback",
}
MAX_COMBINED_SITES = 40  # largest federation in the tables of combinations
SECTION = re.compile(r"^(Args|Attributes|Returns|Yields|Raises|Examples?):+\n((?:(?:    .*)?(?:\n|\Z))*)", re.MULTILINE)
BOUNDS = {"minimum": "≥", "exclusiveMinimum": ">", "maximum": "≤", "exclusiveMaximum": "<"}

Definition = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef
Assignment = ast.Assign | ast.AnnAssign


def require_description(text: str | None, subject: str) -> str:
    if not text:
        raise SystemExit(f"{subject} has no description; add one to its docstring or help text")
    return text


def parse_entries(section: str) -> dict[str, str]:
    """Parse the ``name: text`` entries of a Google-style docstring section."""
    entries = (entry.partition(":") for entry in re.split(r"\n(?=\S)", textwrap.dedent(section).strip()))
    return {name: " ".join(text.split()) for name, _, text in entries}


def render_docstring(docstring: str) -> str:
    def render_section(match: re.Match[str]) -> str:
        title, body = match[1], textwrap.dedent(match[2]).strip()
        if title in ("Args", "Attributes", "Raises"):
            body = "\n".join(f"- `{name}`: {text}" for name, text in parse_entries(body).items())
        elif title.startswith("Example"):
            body = f"```python\n{body}\n```"
        return f"**{title}**\n\n{body}\n\n"

    markdown = SECTION.sub(render_section, docstring.replace("``", "`"))
    return markdown.replace("\n::\n\n", "\n").replace("::\n", ":\n").strip()


def render_table(header: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> str:
    lines = [header, ("---",) * len(header), *rows]
    return "\n".join("| " + " | ".join(cell.replace("|", r"\|") for cell in line) + " |" for line in lines)


def describe_type(schema: dict[str, Any], definitions: dict[str, Any]) -> str:
    """Describe the values that a JSON schema accepts, in TOML's terms."""
    schema = definitions[schema["$ref"].rpartition("/")[2]] if "$ref" in schema else schema
    if options := schema.get("anyOf") or schema.get("oneOf"):
        return " or ".join(dict.fromkeys(describe_type(o, definitions) for o in options if o.get("type") != "null"))
    if "enum" in schema or "const" in schema:
        return ", ".join(f"`{json.dumps(value)}`" for value in schema.get("enum") or [schema["const"]])
    kind = schema.get("type", "any").replace("object", "table")
    if kind == "array":
        items = ", ".join(describe_type(item, definitions) for item in schema.get("prefixItems") or [schema["items"]])
        return f"[{items}]" if "prefixItems" in schema else f"list of {items}"
    bounds = ", ".join(f"{sign} {schema[key]}" for key, sign in BOUNDS.items() if key in schema)
    return f"{kind} {bounds}".strip()


def find_tables(annotation: Any, path: str, repeated: bool = False) -> Iterator[tuple[type[BaseModel], str, bool]]:
    """Yield each settings model in a field's type, with its TOML path and whether it is an array of tables."""
    origin = getattr(annotation, "__origin__", None)
    if origin is None and isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield annotation, path, repeated
    for argument in get_args(annotation):
        yield from find_tables(
            argument, f"{path}.NAME" if origin is dict else path, repeated or origin in (tuple, list)
        )


def render_settings(model: type[BaseModel], path: str = "") -> Iterator[str]:
    """Render one TOML table, followed by the tables nested in it."""
    schema = model.model_json_schema()
    descriptions: dict[str, str] = {}
    for base in reversed(model.__mro__[: model.__mro__.index(BaseModel)]):
        for _, section in SECTION.findall(textwrap.dedent("    " + (base.__doc__ or ""))):
            descriptions |= parse_entries(section)
    rows = []
    for name, field in model.model_fields.items():
        key = field.alias or name
        value = None if field.is_required() else to_jsonable_python(field.get_default(call_default_factory=True))
        default = "unset" if value is None else f"`{json.dumps(value)}`"
        if name in DERIVED.get(model.__name__, ()):
            default = "automatic"
        elif field.is_required():
            default = "required"
        elif isinstance(value, dict) and any(find_tables(field.annotation, key)):
            default = ""
        text = require_description(descriptions.get(key) or descriptions.get(name), f"{model.__name__}.{name}")
        kind = describe_type(schema["properties"][key], schema.get("$defs", {}))
        rows.append((f"`{key}`", kind, default, render_docstring(text)))
    yield render_docstring(SECTION.sub("", require_description(schema.get("description"), model.__name__)))
    yield render_table(("Key", "Type", "Default", "Description"), rows)
    for name, field in model.model_fields.items():
        tables = list(find_tables(field.annotation, f"{path}.{field.alias or name}".lstrip(".")))
        for table, nested, repeated in tables:
            heading = f"`[[{nested}]]`" if repeated else f"`[{nested}]`"
            yield f"## {heading}: {table.__name__}" if len(tables) > 1 else f"## {heading}"
            yield from ["See [Plan files](plan.md)."] if table is Plan else render_settings(table, nested)


def render_command(command: click.Command, name: str, parent: click.Context | None = None) -> Iterator[str]:
    """Render the ``--help`` of a command and of its subcommands."""
    context = click.Context(command, parent, name, terminal_width=100)
    require_description(command.help, context.command_path)
    for option in command.params:
        if isinstance(option, click.Option) and not option.hidden:
            require_description(option.help, f"{context.command_path} {option.opts[0]}")
    yield f"{'###' if parent and parent.parent else '##'} {context.command_path}"
    yield f"```text\n{command.get_help(context)}\n```"
    if isinstance(command, click.Group):
        for each in command.list_commands(context):
            if (child := command.get_command(context, each)) and not child.hidden:
                yield from render_command(child, each, context)


def find_definition(module: str, name: str) -> Definition | Assignment:
    """Find a name in the source, following imports. Parsing needs no optional dependency such as Flower."""
    path = ROOT.joinpath(*module.split(".")[1:])
    package = module if path.is_dir() else module.rpartition(".")[0]
    source = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    for node in ast.walk(ast.parse(source.read_text(encoding="utf-8"))):
        if isinstance(node, Definition) and node.name == name:
            return node
        if isinstance(node, Assignment) and ast.unparse(node).startswith((f"{name} =", f"{name}:")):
            return node
        if isinstance(node, ast.ImportFrom) and any(alias.name == name and not alias.asname for alias in node.names):
            return find_definition(importlib.util.resolve_name("." * node.level + (node.module or ""), package), name)
    raise SystemExit(f"{module} does not define {name}; update API in docs/generate.py")


def render_signature(node: Definition) -> str:
    decorators = "".join(f"@{ast.unparse(each)}\n" for each in node.decorator_list)
    if isinstance(node, ast.ClassDef):
        fields = [ast.unparse(each) for each in node.body if isinstance(each, Assignment)]
        lines = [field for field in fields if not field.startswith("_")]
        lines += [render_signature(n) for n in node.body if isinstance(n, Definition) and n.name == "__init__"]
        bases = f"({', '.join(map(ast.unparse, node.bases))})" if node.bases else ""
        return "\n".join([f"{decorators}class {node.name}{bases}", *(textwrap.indent(line, "    ") for line in lines)])
    arguments = ast.unparse(node.args)
    if len(arguments) > 70:
        arguments = "\n    " + re.sub(r", (?=\*|\w+: )", ",\n    ", arguments) + ",\n"
    keyword = "async def" if isinstance(node, ast.AsyncFunctionDef) else "def"
    return f"{decorators}{keyword} {node.name}({arguments}) -> {ast.unparse(node.returns or ast.Constant(None))}"


def render_definition(node: Definition | Assignment, name: str) -> Iterator[str]:
    yield f"{'####' if '.' in name else '###'} `{name}`"
    if isinstance(node, Assignment):
        yield f"```python\n{ast.unparse(node)}\n```"
        return
    yield f"```python\n{render_signature(node)}\n```"
    yield render_docstring(require_description(ast.get_docstring(node), name))
    for member in node.body if isinstance(node, ast.ClassDef) else ():
        if isinstance(member, Definition) and (docstring := ast.get_docstring(member)):
            if member.name == "__init__":
                yield render_docstring(docstring)
            elif member.name == "__call__" or not member.name.startswith("_"):
                yield from render_definition(member, f"{name}.{member.name}")


def render_api() -> Iterator[str]:
    for module, names in API.items():
        yield f"## `{module}`"
        for name in [*vars(importlib.import_module(module)).get("__all__", ()), *names.split()]:
            yield from render_definition(find_definition(module, name), name)


def make_plan(rule: str, protection: str, num_sites: int, **changes: Any) -> dict[str, Any]:
    """Return a plan with f = 1 for all of ``num_sites`` sites, with only the keys that its rule and mode require."""
    aggregator = {"name": rule} | ({} if rule == "mean" else {"f": 1}) | RULE_OPTIONS.get(rule, {})
    values = {"name": "plan", "task": "task", "rounds": 1, "training": {"epochs": 1}, "protection": protection}
    values |= {"aggregator": aggregator, "cohort": {} if protection == "auto" else {"minimum": num_sites}}
    return values | ({"secure": {"group_size": 8}} if protection == "groups" else {}) | changes


@cache
def find_fewest(rule: str, protection: str, *, strict: bool = False) -> tuple[int, Runnable] | None:
    """Return the fewest sites with which ``plan check`` passes a rule, and its result."""
    for num_sites in range(1, MAX_COMBINED_SITES + 1):
        values = make_plan(rule, protection, num_sites)
        try:
            require_runnable(Plan.model_validate(values), num_sites)  # skips the search for the nearest plan
        except ConfigError:
            continue
        result = check_plan(values, num_sites)
        if isinstance(result, Runnable) and not (strict and result.strict_refusal):
            return num_sites, result
    return None


def render_combinations() -> Iterator[str]:
    def format_fewest(rule: str, protection: str, *, strict: bool = False) -> str:
        found = find_fewest(rule, protection, strict=strict)
        return str(found[0]) if found else "–"

    def format_supported(rule: str, **changes: Any) -> str:
        return "yes" if isinstance(check_plan(make_plan(rule, "auto", 10, **changes), 10), Runnable) else "no"

    yield (
        "These tables are the results of `foedus plan check` for f = 1 and a model of 10⁶ values. A dash means that no "
        f"federation of up to {MAX_COMBINED_SITES} sites can run the combination."
    )
    yield '## `protection = "auto"`'
    rows = [
        (
            f"`{rule}`",
            f"`{found[1].outline.plan.protection}`",
            str(found[0]),
            format_fewest(rule, "auto", strict=True),
            format_supported(rule, coordinator="asynchronous", buffer={"size": 10}),
            format_supported(rule, privacy={"unit": "example", "noise_multiplier": 1.0}),
            format_supported(rule, secure={"noise": "skellam", "noise_multiplier": 1.0}),
        )
        for rule in list_rules()
        if (found := find_fewest(rule, "auto"))
    ]
    sizes = ("Fewest sites", "Fewest with strict sites")
    yield render_table(("Rule", "Mode", *sizes, "Asynchronous", "DP-SGD", "Distributed DP"), rows)
    yield (
        "The plans have the default `[cohort]`, so one site may drop out where the rule allows it. Strict sites "
        "require secure aggregation; they accept any committee round if they train with DP-SGD or consent to "
        "[exposure](../guides/secure-aggregation.md#what-the-result-reveals). For the geometric median, "
        "`committee.allow_unequal_weights` is enough. See also [who can see an update](../who-sees-what.md)."
    )
    yield "## Fewest sites in each mode"
    modes = ("none", "auto", "groups", "sketch", "shares")
    fewest = [(f"`{rule}`", *(format_fewest(rule, mode) for mode in modes)) for rule in list_rules()]
    yield render_table(("Rule", *(f"`{mode}`" for mode in modes)), fewest)
    yield (
        "Sites have the default policy, and no dropout is allowed for. `groups` has groups of 8, and applies the rule "
        "to their means. `shares` supports [further rules](../appendix/frozen-modes.md) if every site "
        "opts in."
    )
    yield from render_capabilities()


def render_limits() -> Iterator[str]:
    yield "## Limits and consents"
    yield (
        "`foedus site doctor` prints a site's effective limits for each task, with the key that causes each. "
        "[Site policy](../operations/site-policy.md#default-and-strict-limits) explains when the strict limits apply."
    )
    default, strict = (
        {one.name: one.value for one in site.list_limits()} for site in (DEFAULT_REQUIREMENTS, STRICT_REQUIREMENTS)
    )
    rows = [
        (name.capitalize(), default.get(name, "no limit"), value) for name, value in strict.items() if name != "modes"
    ]
    yield render_table(("Limit", "Default", "Strict"), rows)
    yield (
        "A strict site accepts each of the following only if its policy sets the key. DP-SGD replaces some consents, "
        f"provided that the dataset has a `max_epsilon`. For weights and committee results, a run with ε ≤ "
        f"{DP_SGD_EPSILON:g} is enough (`dp_sgd_epsilon`). Only `max_epsilon` bounds the total over several runs."
    )
    answer = {True: "yes", False: "no"}
    yield render_table(
        ("Key", "Consents to", "Risk", "DP-SGD replaces it", "Makes a site strict"),
        (
            (f"`{one.key}`", one.exposure, one.risk, answer[one.replaced_by_dp_sgd], answer[one.makes_strict])
            for one in CONSENTS
        ),
    )


def render_capabilities() -> Iterator[str]:
    """Render the resolver's declarations."""
    for title, kind, providers in (("coordinator", Coordination, COORDINATORS), ("mode", Access, MODES)):
        yield f"## Settings by {title}"
        rows = [
            (setting.label, *("no" if find_missing(setting, provider) else "yes" for provider in providers.values()))
            for setting in SETTINGS
            if any(isinstance(need, kind) for need in setting.needs)
        ]
        yield render_table(("", *(f"`{name}`" for name in providers)), rows)
    yield (
        '`gossip-leader` is gossip with `topology = "leader"`. Where late updates cannot be kept, they are dropped; '
        "every other unsupported setting is refused."
    )
    yield "## Keys that need other settings"
    yield "Without them, a key is [refused or gets a warning](../guides/checking-plans.md#keys-without-effect)."
    yield render_table(("Key", "Needs"), [(f"`{key}`", condition.needs) for key, condition in CONDITIONS.items()])


def render_algorithms() -> Iterator[str]:
    """Render the settings that each built-in algorithm accepts, then its options."""

    def format_supported(name: str, changes: dict[str, Any]) -> str:
        values = make_plan("mean", "none", 10, algorithm={"name": name} | ALGORITHM_OPTIONS.get(name, {})) | changes
        plan = Plan.model_validate(values)
        try:
            fitted = fit_plan(plan, 10)
        except ConfigError:
            return "no"
        return "yes" if fitted.cohort.late == plan.cohort.late else "dropped"

    offered = {name: kind for name, kind in BUILT_IN.items() if kind is not AutoTune}  # privacy.tune selects that
    if unusable := [name for name in offered if format_supported(name, {}) == "no"]:
        raise SystemExit(f"{unusable[0]} refuses the default plan; update ALGORITHM_OPTIONS in docs/generate.py")
    for changes in ALGORITHM_SETTINGS.values():  # a row that FedAvg fails would blame the algorithms
        fit_plan(Plan.model_validate(make_plan("mean", "none", 10) | changes), 10)
    yield "The built-in values of `[algorithm] name`. The [guide](../guides/algorithms.md) says which to choose."
    yield "## Combinations"
    yield "Whether submission accepts each setting, with default options. `foedus plan check` gives the reason if not."
    rows = [(label, *(format_supported(name, row) for name in offered)) for label, row in ALGORITHM_SETTINGS.items()]
    yield render_table(("", *(f"`{name}`" for name in offered)), rows)
    for name, kind in offered.items():
        yield f"## `{name}`"
        summary, options = render_settings(kind)
        yield from (summary, options if kind.model_fields else "It has no options.")


def render_errors() -> Iterator[str]:
    yield (
        "An error's code is its class name in `foedus.errors`. It appears as `error` in logs and as `error.code` in "
        "`--json` output. See also [troubleshooting](../operations/troubleshooting.md)."
    )
    yield "## Exit statuses"
    yield render_table(("Status", "Meaning"), ((str(status), text) for status, text in EXIT_STATUSES.items()))
    yield "## Error codes"
    rows = []
    for name, error in vars(errors).items():
        if isinstance(error, type) and issubclass(error, errors.FoedusError):
            cause, _, fix = SECTION.sub("", inspect.getdoc(error) or "").replace("``", "`").partition("\n\n")
            fix = require_description(" ".join(fix.split()), f"the fix of {name}")
            rows.append((f"`{name}`", cause, fix, str(error.exit_status), error.grpc_status))
    yield render_table(("Code", "Cause", "Fix", "Exit", "gRPC status"), rows)
    yield (
        "The participation code `LeftOut` is not an error. It marks a valid update that the "
        "[aggregation rule](../guides/robust-aggregation.md) or a norm bound excluded."
    )


@click.command()
@click.option("--check", is_flag=True, help="Write nothing, and fail if a page is out of date.")
@click.option(
    "--out", type=click.Path(path_type=Path), default=ROOT / "docs" / "reference", help="Folder of the pages."
)
def main(check: bool, out: Path) -> None:
    pages = {name: (title, render_settings(model)) for name, (title, model) in FORMATS.items()}
    pages |= {"cli": ("Command line", render_command(cli.root, "foedus")), "python-api": ("Python API", render_api())}
    pages["policy"] = (pages["policy"][0], chain(pages["policy"][1], render_limits()))
    pages["combinations"] = ("Combinations of settings", render_combinations())
    pages["algorithms"] = ("Algorithms", render_algorithms())
    pages["errors"] = ("Errors", render_errors())
    for name, (title, blocks) in pages.items():
        text = "\n\n".join([f"# {title}", "<!-- Generated from the code by `make docs`. -->", *blocks]) + "\n"
        path = out / f"{name}.md"
        if not check:
            path.write_text(text, encoding="utf-8")
        elif not path.exists() or path.read_text(encoding="utf-8") != text:
            sys.exit(f"{path} is out of date; run 'make docs'")


if __name__ == "__main__":
    main()
