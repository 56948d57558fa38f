"""The protobuf number of each phase."""

from .messages import Phase
from .v1 import common_pb2

PHASES = {phase: getattr(common_pb2, f"PHASE_{phase.name}") for phase in Phase}
