from foedus.protos.v1 import common_pb2 as _common_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class SubmitMessage(_message.Message):
    __slots__ = ("header", "chunk")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    CHUNK_FIELD_NUMBER: _ClassVar[int]
    header: SubmitHeader
    chunk: _common_pb2.Chunk
    def __init__(self, header: _Optional[_Union[SubmitHeader, _Mapping]] = ..., chunk: _Optional[_Union[_common_pb2.Chunk, _Mapping]] = ...) -> None: ...

class SubmitHeader(_message.Message):
    __slots__ = ("plan_json", "model_bytes", "model_sha256", "stated_keys", "tabular_json", "signature", "labels_json", "base_state", "version")
    PLAN_JSON_FIELD_NUMBER: _ClassVar[int]
    MODEL_BYTES_FIELD_NUMBER: _ClassVar[int]
    MODEL_SHA256_FIELD_NUMBER: _ClassVar[int]
    STATED_KEYS_FIELD_NUMBER: _ClassVar[int]
    TABULAR_JSON_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    LABELS_JSON_FIELD_NUMBER: _ClassVar[int]
    BASE_STATE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    plan_json: str
    model_bytes: int
    model_sha256: str
    stated_keys: _containers.RepeatedScalarFieldContainer[str]
    tabular_json: str
    signature: bytes
    labels_json: str
    base_state: str
    version: str
    def __init__(self, plan_json: _Optional[str] = ..., model_bytes: _Optional[int] = ..., model_sha256: _Optional[str] = ..., stated_keys: _Optional[_Iterable[str]] = ..., tabular_json: _Optional[str] = ..., signature: _Optional[bytes] = ..., labels_json: _Optional[str] = ..., base_state: _Optional[str] = ..., version: _Optional[str] = ...) -> None: ...

class ReviewRunRequest(_message.Message):
    __slots__ = ("plan_json", "stated_keys", "layout_json", "model_sha256", "model_bytes", "needs_scale", "queries_json", "version")
    PLAN_JSON_FIELD_NUMBER: _ClassVar[int]
    STATED_KEYS_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_JSON_FIELD_NUMBER: _ClassVar[int]
    MODEL_SHA256_FIELD_NUMBER: _ClassVar[int]
    MODEL_BYTES_FIELD_NUMBER: _ClassVar[int]
    NEEDS_SCALE_FIELD_NUMBER: _ClassVar[int]
    QUERIES_JSON_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    plan_json: str
    stated_keys: _containers.RepeatedScalarFieldContainer[str]
    layout_json: str
    model_sha256: str
    model_bytes: int
    needs_scale: bool
    queries_json: _containers.RepeatedScalarFieldContainer[str]
    version: str
    def __init__(self, plan_json: _Optional[str] = ..., stated_keys: _Optional[_Iterable[str]] = ..., layout_json: _Optional[str] = ..., model_sha256: _Optional[str] = ..., model_bytes: _Optional[int] = ..., needs_scale: bool = ..., queries_json: _Optional[_Iterable[str]] = ..., version: _Optional[str] = ...) -> None: ...

class RunReview(_message.Message):
    __slots__ = ("state", "reason", "plan_json", "notices", "sites")
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    PLAN_JSON_FIELD_NUMBER: _ClassVar[int]
    NOTICES_FIELD_NUMBER: _ClassVar[int]
    SITES_FIELD_NUMBER: _ClassVar[int]
    state: str
    reason: str
    plan_json: str
    notices: _containers.RepeatedCompositeFieldContainer[Notice]
    sites: _containers.RepeatedCompositeFieldContainer[SiteReview]
    def __init__(self, state: _Optional[str] = ..., reason: _Optional[str] = ..., plan_json: _Optional[str] = ..., notices: _Optional[_Iterable[_Union[Notice, _Mapping]]] = ..., sites: _Optional[_Iterable[_Union[SiteReview, _Mapping]]] = ...) -> None: ...

class SiteReview(_message.Message):
    __slots__ = ("site", "absence", "objections", "metrics", "has_budget")
    SITE_FIELD_NUMBER: _ClassVar[int]
    ABSENCE_FIELD_NUMBER: _ClassVar[int]
    OBJECTIONS_FIELD_NUMBER: _ClassVar[int]
    METRICS_FIELD_NUMBER: _ClassVar[int]
    HAS_BUDGET_FIELD_NUMBER: _ClassVar[int]
    site: str
    absence: str
    objections: _containers.RepeatedCompositeFieldContainer[_common_pb2.Objection]
    metrics: str
    has_budget: bool
    def __init__(self, site: _Optional[str] = ..., absence: _Optional[str] = ..., objections: _Optional[_Iterable[_Union[_common_pb2.Objection, _Mapping]]] = ..., metrics: _Optional[str] = ..., has_budget: bool = ...) -> None: ...

class DescribeTaskRequest(_message.Message):
    __slots__ = ("task", "split_worker")
    TASK_FIELD_NUMBER: _ClassVar[int]
    SPLIT_WORKER_FIELD_NUMBER: _ClassVar[int]
    task: str
    split_worker: str
    def __init__(self, task: _Optional[str] = ..., split_worker: _Optional[str] = ...) -> None: ...

class SiteSchema(_message.Message):
    __slots__ = ("site", "num_asked", "schema_json", "refusal")
    SITE_FIELD_NUMBER: _ClassVar[int]
    NUM_ASKED_FIELD_NUMBER: _ClassVar[int]
    SCHEMA_JSON_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    site: str
    num_asked: int
    schema_json: bytes
    refusal: str
    def __init__(self, site: _Optional[str] = ..., num_asked: _Optional[int] = ..., schema_json: _Optional[bytes] = ..., refusal: _Optional[str] = ...) -> None: ...

class ListRunsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListRunsReply(_message.Message):
    __slots__ = ("runs",)
    RUNS_FIELD_NUMBER: _ClassVar[int]
    runs: _containers.RepeatedCompositeFieldContainer[Run]
    def __init__(self, runs: _Optional[_Iterable[_Union[Run, _Mapping]]] = ...) -> None: ...

class SummariseRunsRequest(_message.Message):
    __slots__ = ("runs",)
    RUNS_FIELD_NUMBER: _ClassVar[int]
    runs: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, runs: _Optional[_Iterable[str]] = ...) -> None: ...

class RunRequest(_message.Message):
    __slots__ = ("run", "compared_only")
    RUN_FIELD_NUMBER: _ClassVar[int]
    COMPARED_ONLY_FIELD_NUMBER: _ClassVar[int]
    run: str
    compared_only: bool
    def __init__(self, run: _Optional[str] = ..., compared_only: bool = ...) -> None: ...

class Run(_message.Message):
    __slots__ = ("id", "name", "state", "reason", "plan_json", "created_unix_seconds", "round", "initial_sha256", "last_sha256", "best_sha256", "rounds", "notices", "calibrated_rounds", "privacy_reports", "site_statuses", "lineage_json", "submitter", "best_value", "statement_sha256", "labels_json", "code_json", "base_state")
    class PrivacyReportsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: _common_pb2.PrivacyReport
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[_common_pb2.PrivacyReport, _Mapping]] = ...) -> None: ...
    class SiteStatusesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    PLAN_JSON_FIELD_NUMBER: _ClassVar[int]
    CREATED_UNIX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    INITIAL_SHA256_FIELD_NUMBER: _ClassVar[int]
    LAST_SHA256_FIELD_NUMBER: _ClassVar[int]
    BEST_SHA256_FIELD_NUMBER: _ClassVar[int]
    ROUNDS_FIELD_NUMBER: _ClassVar[int]
    NOTICES_FIELD_NUMBER: _ClassVar[int]
    CALIBRATED_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    PRIVACY_REPORTS_FIELD_NUMBER: _ClassVar[int]
    SITE_STATUSES_FIELD_NUMBER: _ClassVar[int]
    LINEAGE_JSON_FIELD_NUMBER: _ClassVar[int]
    SUBMITTER_FIELD_NUMBER: _ClassVar[int]
    BEST_VALUE_FIELD_NUMBER: _ClassVar[int]
    STATEMENT_SHA256_FIELD_NUMBER: _ClassVar[int]
    LABELS_JSON_FIELD_NUMBER: _ClassVar[int]
    CODE_JSON_FIELD_NUMBER: _ClassVar[int]
    BASE_STATE_FIELD_NUMBER: _ClassVar[int]
    id: str
    name: str
    state: str
    reason: str
    plan_json: str
    created_unix_seconds: float
    round: int
    initial_sha256: str
    last_sha256: str
    best_sha256: str
    rounds: _containers.RepeatedCompositeFieldContainer[Round]
    notices: _containers.RepeatedCompositeFieldContainer[Notice]
    calibrated_rounds: int
    privacy_reports: _containers.MessageMap[str, _common_pb2.PrivacyReport]
    site_statuses: _containers.ScalarMap[str, str]
    lineage_json: str
    submitter: str
    best_value: float
    statement_sha256: str
    labels_json: str
    code_json: str
    base_state: str
    def __init__(self, id: _Optional[str] = ..., name: _Optional[str] = ..., state: _Optional[str] = ..., reason: _Optional[str] = ..., plan_json: _Optional[str] = ..., created_unix_seconds: _Optional[float] = ..., round: _Optional[int] = ..., initial_sha256: _Optional[str] = ..., last_sha256: _Optional[str] = ..., best_sha256: _Optional[str] = ..., rounds: _Optional[_Iterable[_Union[Round, _Mapping]]] = ..., notices: _Optional[_Iterable[_Union[Notice, _Mapping]]] = ..., calibrated_rounds: _Optional[int] = ..., privacy_reports: _Optional[_Mapping[str, _common_pb2.PrivacyReport]] = ..., site_statuses: _Optional[_Mapping[str, str]] = ..., lineage_json: _Optional[str] = ..., submitter: _Optional[str] = ..., best_value: _Optional[float] = ..., statement_sha256: _Optional[str] = ..., labels_json: _Optional[str] = ..., code_json: _Optional[str] = ..., base_state: _Optional[str] = ...) -> None: ...

class Notice(_message.Message):
    __slots__ = ("code", "text", "level", "round", "num_rounds")
    CODE_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    NUM_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    code: str
    text: str
    level: str
    round: int
    num_rounds: int
    def __init__(self, code: _Optional[str] = ..., text: _Optional[str] = ..., level: _Optional[str] = ..., round: _Optional[int] = ..., num_rounds: _Optional[int] = ...) -> None: ...

class Round(_message.Message):
    __slots__ = ("number", "state", "reason", "model_sha256", "started_unix_seconds", "finished_unix_seconds", "training_metrics", "evaluation_metrics", "participations", "account_json", "num_deliveries", "num_models", "pooled_json")
    class TrainingMetricsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    class EvaluationMetricsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    MODEL_SHA256_FIELD_NUMBER: _ClassVar[int]
    STARTED_UNIX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    FINISHED_UNIX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    TRAINING_METRICS_FIELD_NUMBER: _ClassVar[int]
    EVALUATION_METRICS_FIELD_NUMBER: _ClassVar[int]
    PARTICIPATIONS_FIELD_NUMBER: _ClassVar[int]
    ACCOUNT_JSON_FIELD_NUMBER: _ClassVar[int]
    NUM_DELIVERIES_FIELD_NUMBER: _ClassVar[int]
    NUM_MODELS_FIELD_NUMBER: _ClassVar[int]
    POOLED_JSON_FIELD_NUMBER: _ClassVar[int]
    number: int
    state: str
    reason: str
    model_sha256: str
    started_unix_seconds: float
    finished_unix_seconds: float
    training_metrics: _containers.ScalarMap[str, float]
    evaluation_metrics: _containers.ScalarMap[str, float]
    participations: _containers.RepeatedCompositeFieldContainer[Participation]
    account_json: str
    num_deliveries: int
    num_models: int
    pooled_json: str
    def __init__(self, number: _Optional[int] = ..., state: _Optional[str] = ..., reason: _Optional[str] = ..., model_sha256: _Optional[str] = ..., started_unix_seconds: _Optional[float] = ..., finished_unix_seconds: _Optional[float] = ..., training_metrics: _Optional[_Mapping[str, float]] = ..., evaluation_metrics: _Optional[_Mapping[str, float]] = ..., participations: _Optional[_Iterable[_Union[Participation, _Mapping]]] = ..., account_json: _Optional[str] = ..., num_deliveries: _Optional[int] = ..., num_models: _Optional[int] = ..., pooled_json: _Optional[str] = ...) -> None: ...

class Participation(_message.Message):
    __slots__ = ("site", "phase", "verdict", "code", "reason", "num_examples", "metrics", "weight", "score", "seal", "counted_in")
    class MetricsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    SITE_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    VERDICT_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    NUM_EXAMPLES_FIELD_NUMBER: _ClassVar[int]
    METRICS_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    SCORE_FIELD_NUMBER: _ClassVar[int]
    SEAL_FIELD_NUMBER: _ClassVar[int]
    COUNTED_IN_FIELD_NUMBER: _ClassVar[int]
    site: str
    phase: _common_pb2.Phase
    verdict: str
    code: str
    reason: str
    num_examples: int
    metrics: _containers.ScalarMap[str, float]
    weight: float
    score: float
    seal: str
    counted_in: int
    def __init__(self, site: _Optional[str] = ..., phase: _Optional[_Union[_common_pb2.Phase, str]] = ..., verdict: _Optional[str] = ..., code: _Optional[str] = ..., reason: _Optional[str] = ..., num_examples: _Optional[int] = ..., metrics: _Optional[_Mapping[str, float]] = ..., weight: _Optional[float] = ..., score: _Optional[float] = ..., seal: _Optional[str] = ..., counted_in: _Optional[int] = ...) -> None: ...

class RunEvent(_message.Message):
    __slots__ = ("unix_seconds", "name", "run", "round", "site", "detail", "metrics")
    class MetricsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    UNIX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    RUN_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    SITE_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    METRICS_FIELD_NUMBER: _ClassVar[int]
    unix_seconds: float
    name: str
    run: Run
    round: int
    site: str
    detail: str
    metrics: _containers.ScalarMap[str, float]
    def __init__(self, unix_seconds: _Optional[float] = ..., name: _Optional[str] = ..., run: _Optional[_Union[Run, _Mapping]] = ..., round: _Optional[int] = ..., site: _Optional[str] = ..., detail: _Optional[str] = ..., metrics: _Optional[_Mapping[str, float]] = ...) -> None: ...

class RunProgress(_message.Message):
    __slots__ = ("run", "unix_seconds", "round", "phase", "num_accepted", "target", "quorum", "seconds_left", "sites", "timed_round", "revision")
    RUN_FIELD_NUMBER: _ClassVar[int]
    UNIX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    PHASE_FIELD_NUMBER: _ClassVar[int]
    NUM_ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    QUORUM_FIELD_NUMBER: _ClassVar[int]
    SECONDS_LEFT_FIELD_NUMBER: _ClassVar[int]
    SITES_FIELD_NUMBER: _ClassVar[int]
    TIMED_ROUND_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    run: Run
    unix_seconds: float
    round: Round
    phase: _common_pb2.Phase
    num_accepted: int
    target: int
    quorum: int
    seconds_left: float
    sites: _containers.RepeatedCompositeFieldContainer[SiteProgress]
    timed_round: int
    revision: str
    def __init__(self, run: _Optional[_Union[Run, _Mapping]] = ..., unix_seconds: _Optional[float] = ..., round: _Optional[_Union[Round, _Mapping]] = ..., phase: _Optional[_Union[_common_pb2.Phase, str]] = ..., num_accepted: _Optional[int] = ..., target: _Optional[int] = ..., quorum: _Optional[int] = ..., seconds_left: _Optional[float] = ..., sites: _Optional[_Iterable[_Union[SiteProgress, _Mapping]]] = ..., timed_round: _Optional[int] = ..., revision: _Optional[str] = ...) -> None: ...

class SiteProgress(_message.Message):
    __slots__ = ("site", "state", "since_unix_seconds", "awaited")
    SITE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    SINCE_UNIX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    AWAITED_FIELD_NUMBER: _ClassVar[int]
    site: str
    state: str
    since_unix_seconds: float
    awaited: bool
    def __init__(self, site: _Optional[str] = ..., state: _Optional[str] = ..., since_unix_seconds: _Optional[float] = ..., awaited: bool = ...) -> None: ...

class CurvesRequest(_message.Message):
    __slots__ = ("run", "metric", "with_range")
    RUN_FIELD_NUMBER: _ClassVar[int]
    METRIC_FIELD_NUMBER: _ClassVar[int]
    WITH_RANGE_FIELD_NUMBER: _ClassVar[int]
    run: str
    metric: str
    with_range: bool
    def __init__(self, run: _Optional[str] = ..., metric: _Optional[str] = ..., with_range: bool = ...) -> None: ...

class Curves(_message.Message):
    __slots__ = ("points", "stride", "metrics", "account_json", "pooled_json", "bounds_json")
    POINTS_FIELD_NUMBER: _ClassVar[int]
    STRIDE_FIELD_NUMBER: _ClassVar[int]
    METRICS_FIELD_NUMBER: _ClassVar[int]
    ACCOUNT_JSON_FIELD_NUMBER: _ClassVar[int]
    POOLED_JSON_FIELD_NUMBER: _ClassVar[int]
    BOUNDS_JSON_FIELD_NUMBER: _ClassVar[int]
    points: _containers.RepeatedCompositeFieldContainer[CurvePoint]
    stride: int
    metrics: _containers.RepeatedScalarFieldContainer[str]
    account_json: str
    pooled_json: str
    bounds_json: str
    def __init__(self, points: _Optional[_Iterable[_Union[CurvePoint, _Mapping]]] = ..., stride: _Optional[int] = ..., metrics: _Optional[_Iterable[str]] = ..., account_json: _Optional[str] = ..., pooled_json: _Optional[str] = ..., bounds_json: _Optional[str] = ...) -> None: ...

class CurvePoint(_message.Message):
    __slots__ = ("round", "started_unix_seconds", "finished_unix_seconds", "training_metrics", "evaluation_metrics", "lowest", "highest", "epsilon", "traffic", "standard_errors")
    class TrainingMetricsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    class EvaluationMetricsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    class StandardErrorsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    ROUND_FIELD_NUMBER: _ClassVar[int]
    STARTED_UNIX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    FINISHED_UNIX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    TRAINING_METRICS_FIELD_NUMBER: _ClassVar[int]
    EVALUATION_METRICS_FIELD_NUMBER: _ClassVar[int]
    LOWEST_FIELD_NUMBER: _ClassVar[int]
    HIGHEST_FIELD_NUMBER: _ClassVar[int]
    EPSILON_FIELD_NUMBER: _ClassVar[int]
    TRAFFIC_FIELD_NUMBER: _ClassVar[int]
    STANDARD_ERRORS_FIELD_NUMBER: _ClassVar[int]
    round: int
    started_unix_seconds: float
    finished_unix_seconds: float
    training_metrics: _containers.ScalarMap[str, float]
    evaluation_metrics: _containers.ScalarMap[str, float]
    lowest: float
    highest: float
    epsilon: float
    traffic: Traffic
    standard_errors: _containers.ScalarMap[str, float]
    def __init__(self, round: _Optional[int] = ..., started_unix_seconds: _Optional[float] = ..., finished_unix_seconds: _Optional[float] = ..., training_metrics: _Optional[_Mapping[str, float]] = ..., evaluation_metrics: _Optional[_Mapping[str, float]] = ..., lowest: _Optional[float] = ..., highest: _Optional[float] = ..., epsilon: _Optional[float] = ..., traffic: _Optional[_Union[Traffic, _Mapping]] = ..., standard_errors: _Optional[_Mapping[str, float]] = ...) -> None: ...

class Traffic(_message.Message):
    __slots__ = ("download_bytes", "upload_bytes")
    DOWNLOAD_BYTES_FIELD_NUMBER: _ClassVar[int]
    UPLOAD_BYTES_FIELD_NUMBER: _ClassVar[int]
    download_bytes: int
    upload_bytes: int
    def __init__(self, download_bytes: _Optional[int] = ..., upload_bytes: _Optional[int] = ...) -> None: ...

class SiteTotalsBatch(_message.Message):
    __slots__ = ("sites",)
    SITES_FIELD_NUMBER: _ClassVar[int]
    sites: _containers.RepeatedCompositeFieldContainer[SiteTotals]
    def __init__(self, sites: _Optional[_Iterable[_Union[SiteTotals, _Mapping]]] = ...) -> None: ...

class SiteTotals(_message.Message):
    __slots__ = ("site", "tallies", "traffic", "status", "num_counted", "num_rounds")
    SITE_FIELD_NUMBER: _ClassVar[int]
    TALLIES_FIELD_NUMBER: _ClassVar[int]
    TRAFFIC_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    NUM_COUNTED_FIELD_NUMBER: _ClassVar[int]
    NUM_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    site: str
    tallies: _containers.RepeatedCompositeFieldContainer[Tally]
    traffic: Traffic
    status: str
    num_counted: int
    num_rounds: int
    def __init__(self, site: _Optional[str] = ..., tallies: _Optional[_Iterable[_Union[Tally, _Mapping]]] = ..., traffic: _Optional[_Union[Traffic, _Mapping]] = ..., status: _Optional[str] = ..., num_counted: _Optional[int] = ..., num_rounds: _Optional[int] = ...) -> None: ...

class Tally(_message.Message):
    __slots__ = ("count", "latest_round", "latest")
    COUNT_FIELD_NUMBER: _ClassVar[int]
    LATEST_ROUND_FIELD_NUMBER: _ClassVar[int]
    LATEST_FIELD_NUMBER: _ClassVar[int]
    count: int
    latest_round: int
    latest: Participation
    def __init__(self, count: _Optional[int] = ..., latest_round: _Optional[int] = ..., latest: _Optional[_Union[Participation, _Mapping]] = ...) -> None: ...

class SiteWorkRequest(_message.Message):
    __slots__ = ("run", "first_round", "last_round", "scores_only", "metrics")
    RUN_FIELD_NUMBER: _ClassVar[int]
    FIRST_ROUND_FIELD_NUMBER: _ClassVar[int]
    LAST_ROUND_FIELD_NUMBER: _ClassVar[int]
    SCORES_ONLY_FIELD_NUMBER: _ClassVar[int]
    METRICS_FIELD_NUMBER: _ClassVar[int]
    run: str
    first_round: int
    last_round: int
    scores_only: bool
    metrics: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, run: _Optional[str] = ..., first_round: _Optional[int] = ..., last_round: _Optional[int] = ..., scores_only: bool = ..., metrics: _Optional[_Iterable[str]] = ...) -> None: ...

class SiteWorkBatch(_message.Message):
    __slots__ = ("work",)
    WORK_FIELD_NUMBER: _ClassVar[int]
    work: _containers.RepeatedCompositeFieldContainer[SiteWork]
    def __init__(self, work: _Optional[_Iterable[_Union[SiteWork, _Mapping]]] = ...) -> None: ...

class SiteWork(_message.Message):
    __slots__ = ("round", "participation", "activities")
    ROUND_FIELD_NUMBER: _ClassVar[int]
    PARTICIPATION_FIELD_NUMBER: _ClassVar[int]
    ACTIVITIES_FIELD_NUMBER: _ClassVar[int]
    round: int
    participation: Participation
    activities: _containers.RepeatedCompositeFieldContainer[Activity]
    def __init__(self, round: _Optional[int] = ..., participation: _Optional[_Union[Participation, _Mapping]] = ..., activities: _Optional[_Iterable[_Union[Activity, _Mapping]]] = ...) -> None: ...

class Activity(_message.Message):
    __slots__ = ("kind", "started_unix_seconds", "ended_unix_seconds")
    KIND_FIELD_NUMBER: _ClassVar[int]
    STARTED_UNIX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    ENDED_UNIX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    kind: str
    started_unix_seconds: float
    ended_unix_seconds: float
    def __init__(self, kind: _Optional[str] = ..., started_unix_seconds: _Optional[float] = ..., ended_unix_seconds: _Optional[float] = ...) -> None: ...

class AuditRequest(_message.Message):
    __slots__ = ("before", "with_rounds")
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    WITH_ROUNDS_FIELD_NUMBER: _ClassVar[int]
    before: int
    with_rounds: bool
    def __init__(self, before: _Optional[int] = ..., with_rounds: bool = ...) -> None: ...

class AuditPage(_message.Message):
    __slots__ = ("entries", "next", "head", "head_sha256")
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    HEAD_FIELD_NUMBER: _ClassVar[int]
    HEAD_SHA256_FIELD_NUMBER: _ClassVar[int]
    entries: _containers.RepeatedCompositeFieldContainer[AuditEntry]
    next: int
    head: int
    head_sha256: str
    def __init__(self, entries: _Optional[_Iterable[_Union[AuditEntry, _Mapping]]] = ..., next: _Optional[int] = ..., head: _Optional[int] = ..., head_sha256: _Optional[str] = ...) -> None: ...

class AuditEntry(_message.Message):
    __slots__ = ("number", "unix_seconds", "name", "fields_json", "truncated", "sha256", "actor")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    UNIX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    FIELDS_JSON_FIELD_NUMBER: _ClassVar[int]
    TRUNCATED_FIELD_NUMBER: _ClassVar[int]
    SHA256_FIELD_NUMBER: _ClassVar[int]
    ACTOR_FIELD_NUMBER: _ClassVar[int]
    number: int
    unix_seconds: float
    name: str
    fields_json: str
    truncated: bool
    sha256: str
    actor: str
    def __init__(self, number: _Optional[int] = ..., unix_seconds: _Optional[float] = ..., name: _Optional[str] = ..., fields_json: _Optional[str] = ..., truncated: bool = ..., sha256: _Optional[str] = ..., actor: _Optional[str] = ...) -> None: ...

class ChangeRunRequest(_message.Message):
    __slots__ = ("run", "action")
    RUN_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    run: str
    action: str
    def __init__(self, run: _Optional[str] = ..., action: _Optional[str] = ...) -> None: ...

class ExtendRunRequest(_message.Message):
    __slots__ = ("run", "rounds", "target", "exceed_epsilon", "signature", "version")
    RUN_FIELD_NUMBER: _ClassVar[int]
    ROUNDS_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    EXCEED_EPSILON_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    run: str
    rounds: int
    target: float
    exceed_epsilon: bool
    signature: bytes
    version: str
    def __init__(self, run: _Optional[str] = ..., rounds: _Optional[int] = ..., target: _Optional[float] = ..., exceed_epsilon: bool = ..., signature: _Optional[bytes] = ..., version: _Optional[str] = ...) -> None: ...

class AmendRunRequest(_message.Message):
    __slots__ = ("run", "add_sites", "remove_sites", "quorum", "limits", "signature", "version")
    class LimitsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    RUN_FIELD_NUMBER: _ClassVar[int]
    ADD_SITES_FIELD_NUMBER: _ClassVar[int]
    REMOVE_SITES_FIELD_NUMBER: _ClassVar[int]
    QUORUM_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    run: str
    add_sites: _containers.RepeatedScalarFieldContainer[str]
    remove_sites: _containers.RepeatedScalarFieldContainer[str]
    quorum: int
    limits: _containers.ScalarMap[str, float]
    signature: bytes
    version: str
    def __init__(self, run: _Optional[str] = ..., add_sites: _Optional[_Iterable[str]] = ..., remove_sites: _Optional[_Iterable[str]] = ..., quorum: _Optional[int] = ..., limits: _Optional[_Mapping[str, float]] = ..., signature: _Optional[bytes] = ..., version: _Optional[str] = ...) -> None: ...

class AmendRunReply(_message.Message):
    __slots__ = ("run", "notice")
    RUN_FIELD_NUMBER: _ClassVar[int]
    NOTICE_FIELD_NUMBER: _ClassVar[int]
    run: Run
    notice: Notice
    def __init__(self, run: _Optional[_Union[Run, _Mapping]] = ..., notice: _Optional[_Union[Notice, _Mapping]] = ...) -> None: ...

class DeleteRunReply(_message.Message):
    __slots__ = ("id", "freed_bytes", "shared_bytes")
    ID_FIELD_NUMBER: _ClassVar[int]
    FREED_BYTES_FIELD_NUMBER: _ClassVar[int]
    SHARED_BYTES_FIELD_NUMBER: _ClassVar[int]
    id: str
    freed_bytes: int
    shared_bytes: int
    def __init__(self, id: _Optional[str] = ..., freed_bytes: _Optional[int] = ..., shared_bytes: _Optional[int] = ...) -> None: ...

class FetchModelRequest(_message.Message):
    __slots__ = ("run", "which")
    RUN_FIELD_NUMBER: _ClassVar[int]
    WHICH_FIELD_NUMBER: _ClassVar[int]
    run: str
    which: str
    def __init__(self, run: _Optional[str] = ..., which: _Optional[str] = ...) -> None: ...

class SubmitQueryRequest(_message.Message):
    __slots__ = ("query_json", "tabular_json", "signature", "version")
    QUERY_JSON_FIELD_NUMBER: _ClassVar[int]
    TABULAR_JSON_FIELD_NUMBER: _ClassVar[int]
    SIGNATURE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    query_json: str
    tabular_json: str
    signature: bytes
    version: str
    def __init__(self, query_json: _Optional[str] = ..., tabular_json: _Optional[str] = ..., signature: _Optional[bytes] = ..., version: _Optional[str] = ...) -> None: ...

class QueryRequest(_message.Message):
    __slots__ = ("query", "wait_seconds")
    QUERY_FIELD_NUMBER: _ClassVar[int]
    WAIT_SECONDS_FIELD_NUMBER: _ClassVar[int]
    query: str
    wait_seconds: float
    def __init__(self, query: _Optional[str] = ..., wait_seconds: _Optional[float] = ...) -> None: ...

class Query(_message.Message):
    __slots__ = ("id", "name", "state", "reason", "query_json", "created_unix_seconds", "finished_unix_seconds", "answer_json", "sites", "results_json", "progress", "purpose", "approval_reference", "submitter")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    QUERY_JSON_FIELD_NUMBER: _ClassVar[int]
    CREATED_UNIX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    FINISHED_UNIX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    ANSWER_JSON_FIELD_NUMBER: _ClassVar[int]
    SITES_FIELD_NUMBER: _ClassVar[int]
    RESULTS_JSON_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    PURPOSE_FIELD_NUMBER: _ClassVar[int]
    APPROVAL_REFERENCE_FIELD_NUMBER: _ClassVar[int]
    SUBMITTER_FIELD_NUMBER: _ClassVar[int]
    id: str
    name: str
    state: str
    reason: str
    query_json: str
    created_unix_seconds: float
    finished_unix_seconds: float
    answer_json: str
    sites: _containers.RepeatedCompositeFieldContainer[AskedSite]
    results_json: _containers.RepeatedScalarFieldContainer[str]
    progress: str
    purpose: str
    approval_reference: str
    submitter: str
    def __init__(self, id: _Optional[str] = ..., name: _Optional[str] = ..., state: _Optional[str] = ..., reason: _Optional[str] = ..., query_json: _Optional[str] = ..., created_unix_seconds: _Optional[float] = ..., finished_unix_seconds: _Optional[float] = ..., answer_json: _Optional[str] = ..., sites: _Optional[_Iterable[_Union[AskedSite, _Mapping]]] = ..., results_json: _Optional[_Iterable[str]] = ..., progress: _Optional[str] = ..., purpose: _Optional[str] = ..., approval_reference: _Optional[str] = ..., submitter: _Optional[str] = ...) -> None: ...

class AskedSite(_message.Message):
    __slots__ = ("site", "verdict", "code", "reason")
    SITE_FIELD_NUMBER: _ClassVar[int]
    VERDICT_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    site: str
    verdict: str
    code: str
    reason: str
    def __init__(self, site: _Optional[str] = ..., verdict: _Optional[str] = ..., code: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class ListQueriesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListQueriesReply(_message.Message):
    __slots__ = ("queries",)
    QUERIES_FIELD_NUMBER: _ClassVar[int]
    queries: _containers.RepeatedCompositeFieldContainer[Query]
    def __init__(self, queries: _Optional[_Iterable[_Union[Query, _Mapping]]] = ...) -> None: ...

class InviteRequest(_message.Message):
    __slots__ = ("name", "role", "lifetime_seconds", "approved")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    LIFETIME_SECONDS_FIELD_NUMBER: _ClassVar[int]
    APPROVED_FIELD_NUMBER: _ClassVar[int]
    name: str
    role: str
    lifetime_seconds: float
    approved: bool
    def __init__(self, name: _Optional[str] = ..., role: _Optional[str] = ..., lifetime_seconds: _Optional[float] = ..., approved: bool = ...) -> None: ...

class InviteReply(_message.Message):
    __slots__ = ("invitation", "expires_unix_seconds")
    INVITATION_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_UNIX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    invitation: str
    expires_unix_seconds: float
    def __init__(self, invitation: _Optional[str] = ..., expires_unix_seconds: _Optional[float] = ...) -> None: ...

class ListSitesRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListSitesReply(_message.Message):
    __slots__ = ("sites",)
    SITES_FIELD_NUMBER: _ClassVar[int]
    sites: _containers.RepeatedCompositeFieldContainer[Site]
    def __init__(self, sites: _Optional[_Iterable[_Union[Site, _Mapping]]] = ...) -> None: ...

class Site(_message.Message):
    __slots__ = ("name", "role", "state", "key_sha256", "origin", "last_seen_unix_seconds", "certificate_expires_unix_seconds", "connected", "tasks", "version", "clock_skew_seconds", "working_on", "rejection_rate", "rounds_judged", "signing_key", "renewal", "device", "operator_role", "without_data", "attestation", "attestation_detail", "is_split_worker", "copy_origin", "must_upgrade", "tables_replaced_unix_seconds")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    KEY_SHA256_FIELD_NUMBER: _ClassVar[int]
    ORIGIN_FIELD_NUMBER: _ClassVar[int]
    LAST_SEEN_UNIX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_EXPIRES_UNIX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    CONNECTED_FIELD_NUMBER: _ClassVar[int]
    TASKS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    CLOCK_SKEW_SECONDS_FIELD_NUMBER: _ClassVar[int]
    WORKING_ON_FIELD_NUMBER: _ClassVar[int]
    REJECTION_RATE_FIELD_NUMBER: _ClassVar[int]
    ROUNDS_JUDGED_FIELD_NUMBER: _ClassVar[int]
    SIGNING_KEY_FIELD_NUMBER: _ClassVar[int]
    RENEWAL_FIELD_NUMBER: _ClassVar[int]
    DEVICE_FIELD_NUMBER: _ClassVar[int]
    OPERATOR_ROLE_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_DATA_FIELD_NUMBER: _ClassVar[int]
    ATTESTATION_FIELD_NUMBER: _ClassVar[int]
    ATTESTATION_DETAIL_FIELD_NUMBER: _ClassVar[int]
    IS_SPLIT_WORKER_FIELD_NUMBER: _ClassVar[int]
    COPY_ORIGIN_FIELD_NUMBER: _ClassVar[int]
    MUST_UPGRADE_FIELD_NUMBER: _ClassVar[int]
    TABLES_REPLACED_UNIX_SECONDS_FIELD_NUMBER: _ClassVar[int]
    name: str
    role: str
    state: str
    key_sha256: str
    origin: str
    last_seen_unix_seconds: float
    certificate_expires_unix_seconds: float
    connected: bool
    tasks: _containers.RepeatedScalarFieldContainer[str]
    version: str
    clock_skew_seconds: float
    working_on: str
    rejection_rate: float
    rounds_judged: int
    signing_key: bytes
    renewal: str
    device: str
    operator_role: str
    without_data: bool
    attestation: str
    attestation_detail: str
    is_split_worker: bool
    copy_origin: str
    must_upgrade: str
    tables_replaced_unix_seconds: float
    def __init__(self, name: _Optional[str] = ..., role: _Optional[str] = ..., state: _Optional[str] = ..., key_sha256: _Optional[str] = ..., origin: _Optional[str] = ..., last_seen_unix_seconds: _Optional[float] = ..., certificate_expires_unix_seconds: _Optional[float] = ..., connected: bool = ..., tasks: _Optional[_Iterable[str]] = ..., version: _Optional[str] = ..., clock_skew_seconds: _Optional[float] = ..., working_on: _Optional[str] = ..., rejection_rate: _Optional[float] = ..., rounds_judged: _Optional[int] = ..., signing_key: _Optional[bytes] = ..., renewal: _Optional[str] = ..., device: _Optional[str] = ..., operator_role: _Optional[str] = ..., without_data: bool = ..., attestation: _Optional[str] = ..., attestation_detail: _Optional[str] = ..., is_split_worker: bool = ..., copy_origin: _Optional[str] = ..., must_upgrade: _Optional[str] = ..., tables_replaced_unix_seconds: _Optional[float] = ...) -> None: ...

class ShowRosterRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Roster(_message.Message):
    __slots__ = ("version", "signed", "committee", "server_signing_key", "submitters", "members")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    SIGNED_FIELD_NUMBER: _ClassVar[int]
    COMMITTEE_FIELD_NUMBER: _ClassVar[int]
    SERVER_SIGNING_KEY_FIELD_NUMBER: _ClassVar[int]
    SUBMITTERS_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    version: int
    signed: bytes
    committee: bytes
    server_signing_key: bytes
    submitters: bytes
    members: bytes
    def __init__(self, version: _Optional[int] = ..., signed: _Optional[bytes] = ..., committee: _Optional[bytes] = ..., server_signing_key: _Optional[bytes] = ..., submitters: _Optional[bytes] = ..., members: _Optional[bytes] = ...) -> None: ...

class ChangeSiteRequest(_message.Message):
    __slots__ = ("name", "action", "role", "operator_role")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    OPERATOR_ROLE_FIELD_NUMBER: _ClassVar[int]
    name: str
    action: str
    role: str
    operator_role: str
    def __init__(self, name: _Optional[str] = ..., action: _Optional[str] = ..., role: _Optional[str] = ..., operator_role: _Optional[str] = ...) -> None: ...

class StatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StatusReply(_message.Message):
    __slots__ = ("version", "federation", "draining", "sites_connected", "runs_active", "kernel", "operator", "operator_role")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    FEDERATION_FIELD_NUMBER: _ClassVar[int]
    DRAINING_FIELD_NUMBER: _ClassVar[int]
    SITES_CONNECTED_FIELD_NUMBER: _ClassVar[int]
    RUNS_ACTIVE_FIELD_NUMBER: _ClassVar[int]
    KERNEL_FIELD_NUMBER: _ClassVar[int]
    OPERATOR_FIELD_NUMBER: _ClassVar[int]
    OPERATOR_ROLE_FIELD_NUMBER: _ClassVar[int]
    version: str
    federation: str
    draining: bool
    sites_connected: int
    runs_active: int
    kernel: str
    operator: str
    operator_role: str
    def __init__(self, version: _Optional[str] = ..., federation: _Optional[str] = ..., draining: bool = ..., sites_connected: _Optional[int] = ..., runs_active: _Optional[int] = ..., kernel: _Optional[str] = ..., operator: _Optional[str] = ..., operator_role: _Optional[str] = ...) -> None: ...

class DrainRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DrainReply(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...
