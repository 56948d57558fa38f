"""``foedus audit``: attacks on a federation's own protections, and what its sites' merge ledgers say."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path

import click

from ...client_sdk.commands.audit import verify
from ...core.output import emit, json_option, table
from ...errors import EXIT_FAILED, ConfigError
from .finding import Finding


@click.group()
def audit() -> None:
    """Attack the protections, and see whether they hold; check who merged what.

    \b
    foedus audit privacy
    foedus audit privacy plan.toml --examples 5000
    foedus audit verify berlin/merges/RUN munich/merges/RUN
    """


audit.add_command(verify)


@audit.command()
@click.argument("plan", required=False, type=click.Path(path_type=Path, dir_okay=False))
@click.option("--examples", type=click.IntRange(min=1), help="How many examples the site has that PLAN is audited for.")
@json_option
def privacy(plan: Path | None, examples: int | None, as_json: bool) -> None:
    """Try to find out from what leaves a site who is in its data.

    With PLAN, its clipping, sampling and noise are audited: how much canaries among a site's examples give away, beside
    what the account says. Exits with 1 if more gets out than should.
    """
    if (plan is None) != (examples is None):
        raise ConfigError(
            "an audit of a plan needs the number of a site's examples, on which its sampling rate depends",
            hint="foedus audit privacy plan.toml --examples 5000",
        )
    with _torch():
        findings = _of_plan(plan, examples) if plan and examples else _of_foedus()
    rows = [(f.attack, f.protection, f"{f.measure} {f.measured:.3g}", f.expected, f.verdict) for f in findings]
    data = [asdict(finding) | {"verdict": finding.verdict} for finding in findings]
    emit(data, table(("ATTACK", "PROTECTION", "MEASURED", "EXPECTED", "VERDICT"), rows), as_json=as_json)
    if any(finding.verdict == "leaks" for finding in findings):
        raise SystemExit(EXIT_FAILED)


def _of_plan(path: Path, examples: int) -> list[Finding]:
    from ...core.configuration import load
    from ...plan import Plan
    from .canaries import audit_canaries, make_plan_terms

    return audit_canaries(make_plan_terms(load(Plan, path), examples))


def _of_foedus() -> list[Finding]:
    from .canaries import audit_canaries, make_default_terms
    from .inversion import audit_inversion
    from .membership import audit_membership

    return audit_inversion() + audit_membership() + audit_canaries(make_default_terms())


@contextmanager
def _torch() -> Iterator[None]:
    """One thread of torch, since the models are tiny; and one sentence where there is none.

    Raises:
        ConfigError: a package is not installed.
    """
    try:
        import torch

        threads = torch.get_num_threads()
        torch.set_num_threads(1)
        try:
            yield
        finally:
            torch.set_num_threads(threads)
    except ModuleNotFoundError as error:
        raise ConfigError(
            f"an audit needs the package {error.name}", hint="install foedus with its extra: foedus[torch]"
        ) from None
