"""Measure a site without PyTorch under a memory limit: its install size, and its peak memory by model and data size.

    python benchmarks/small_device.py [--limit 512] [--cases numpy:25:masks tables:100000] [--json]

The server and five sites run as processes. One site runs in a new virtual environment with only the extra that its task
needs, and each of its processes is limited with RLIMIT_DATA. A case fits if the run finishes and the sum of these
processes' resident sizes stays within the limit too. Linux only.

Resident sizes are sampled every 20 ms. Training and masking peak at different times, so the sum of the peaks is an
upper bound. Both count shared libraries once per process, and leave out the page cache. "Installed" excludes Python.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from support.report import make_parser, make_row, print_json, print_table, table
from support.small_site import run_small_site
from support.timing import machine

ROOT = Path(__file__).resolve().parents[1]
EXTRAS = {"numpy": "", "sklearn": "[sklearn]", "tables": "[tables]"}
CASES = (
    *(f"numpy:{mb}:masks" for mb in (1, 25, 75, 90, 110)),
    "numpy:25:distributed-dp",
    "sklearn:100000:masks",
    "tables:10000",
    "tables:100000",
)


def install(folder: Path, kind: str) -> Path:
    """Install this checkout into a new virtual environment, unless the folder has it already, and return that."""
    environment = folder / kind
    if not environment.exists():
        source = folder / "source"  # pip builds in place
        ignore = shutil.ignore_patterns(".*", "*.egg-info", "__pycache__", "*.so", "tests", "build", "dist")
        shutil.copytree(ROOT, source, ignore=ignore, dirs_exist_ok=True)
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", environment], check=True)
        pip = [sys.executable, "-m", "pip", "--python", environment / "bin/python", "install", "--quiet"]
        subprocess.run([*pip, "-c", ROOT / "constraints.txt", f"{source}{EXTRAS[kind]}"], check=True, stdout=sys.stderr)
    return environment


def measure(case: str, folder: Path | None, limit_mb: float) -> dict[str, Any]:
    """Run one case, in an environment in ``folder`` or else in the current one."""
    kind, size, mode = [*case.split(":"), "masks"][:3]
    python, install_mb = sys.executable, None
    if folder is not None:
        environment = install(folder, kind)
        files = (path for path in environment.rglob("*") if path.is_file() and not path.is_symlink())
        python, install_mb = str(environment / "bin/python"), sum(path.stat().st_size for path in files) / 1e6
    usage = run_small_site(python, kind, float(size), mode, limit_mb)
    values = vars(usage) | {"libraries": sorted(usage.libraries), "install_mb": install_mb}
    row = make_row(case, peak_mb=usage.total_mb, fits=usage.finished and usage.total_mb <= limit_mb, **values)
    print(f"{case}: {usage.total_mb:.0f} MB, at most {usage.bound_mb:.0f} {usage.reason}", file=sys.stderr, flush=True)
    return row


def format_row(row: dict[str, Any]) -> list[str]:
    """Return the cells of a case."""
    sizes = [
        f"{row[key]:.0f}" if row[key] else "" for key in ("install_mb", "site_mb", "worker_mb", "total_mb", "bound_mb")
    ]
    return [f"`{row['name']}`", *sizes, "yes" if row["fits"] else "no" if row["finished"] else "fails"]


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__)
    parser.add_argument("--limit", type=float, default=512.0, help="memory limit in MB")
    parser.add_argument("--cases", nargs="+", default=CASES, help="numpy:MB:MODE, sklearn:ROWS:MODE or tables:ROWS")
    parser.add_argument(
        "--environments", type=Path, help="keep the virtual environments in this folder, and reuse them"
    )
    parser.add_argument("--no-install", action="store_true", help="run the limited site in the current environment")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="foedus-environments-") as name:
        folder = None if options.no_install else (options.environments or Path(name)).resolve()
        rows = [measure(case, folder, options.limit) for case in options.cases]
    header = ["Case", "Installed", "Site process", "Worker", "Sampled total", "Sum of peaks", "Fits"]
    text = table(header, [format_row(row) for row in rows])
    print_table(options, text)
    if options.json:
        print_json("small_device", {"limit_mb": options.limit}, machine(), rows)


if __name__ == "__main__":
    main()
