"""Options shared by the site commands."""

from __future__ import annotations

from pathlib import Path

import click

home_option = click.option(
    "--home",
    type=click.Path(path_type=Path, file_okay=False),
    envvar="FOEDUS_SITE",
    default=Path("foedus-site"),
    show_default=True,
    help="The site's home folder.",
)
