"""Request a cluster task's machines from Slurm."""

from typing import TYPE_CHECKING

from ...core.extensions import export_lazily

if TYPE_CHECKING:
    from .address import choose_address
    from .checks import validate_slurm_layout, validate_slurm_task
    from .records import scan_records, watch_records
    from .request import SlurmRequest
else:
    __getattr__ = export_lazily(__name__)
