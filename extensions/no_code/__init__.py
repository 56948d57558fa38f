"""The built-in tabular task: its plan, federated statistics, preprocessing and models."""

from typing import TYPE_CHECKING

from ...core.extensions import export_lazily

if TYPE_CHECKING:
    from .card import describe_model
    from .model import TabularModel
    from .onnx_graph import write_tabular_graph
    from .plan import Tabular, TabularPlan
    from .recipe import draft_plan
    from .review import require_acceptance, review_tabular
    from .simulation import simulate_tabular
    from .site.learner import TabularLearner
    from .site.rows import prepare_rows, read_keys
    from .site.scoring import predict
    from .site.statistics import complete_counters, find_target, mark_change
    from .site.task import TabularTask
    from .statistics import build_event
    from .submission import submit_tabular
else:
    __getattr__ = export_lazily(__name__)
