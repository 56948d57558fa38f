"""Split learning: a data site runs the first layers of a model, and a split worker runs the others."""

from typing import TYPE_CHECKING

from ...core.extensions import export_lazily

if TYPE_CHECKING:
    from .data_site import run_split_job
    from .in_process import InProcessSplitTask, Traffic
    from .parts import require_splittable
    from .preview import preview_split
    from .server.relay import SplitRelay
    from .server.service import SplitService
    from .site_model import build_skeleton
    from .worker_service import SplitWorker
else:
    __getattr__ = export_lazily(__name__)
