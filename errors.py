"""Exception classes, each with its exit status and gRPC status. See docs/reference/errors.md.

A message gives the cause, the offending value and the expected one; ``hint`` gives the fix. Class names are error codes
on the wire and in stored data, so they must not change.
"""

from __future__ import annotations

from typing import ClassVar

EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_UNREACHABLE = 3
EXIT_TIMEOUT = 4
EXIT_REFUSED = 5
EXIT_BUG = 70


class FoedusError(Exception):
    """Base class of all foedus errors.

    Attributes:
        hint: A suggested fix, or "".
        exit_status: Exit status of a command that fails with this error.
        grpc_status: Name of the ``grpc.StatusCode`` that it is sent with.
    """

    exit_status: ClassVar[int] = EXIT_FAILED
    grpc_status: ClassVar[str] = "INTERNAL"

    def __init__(self, message: str, *, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint

    @property
    def code(self) -> str:
        """The stable name under which the error is logged, sent and documented."""
        return type(self).__name__


class ConfigError(FoedusError):
    """A configuration file, plan or argument is invalid."""

    exit_status = EXIT_USAGE
    grpc_status = "INVALID_ARGUMENT"
    rules: tuple[str, ...] = ()  # identifiers of the checks that refused a plan; they are not sent to a client


class CannotLearn(ConfigError):
    """DP-SGD would train the task on noise alone. The site refused before it charged its privacy ledger."""


class EnrolmentError(FoedusError):
    """Joining the federation failed."""

    exit_status = EXIT_UNREACHABLE
    grpc_status = "PERMISSION_DENIED"


class TokenRefused(EnrolmentError):
    """The join token is unknown, used, expired or bound to another site."""


class NotApproved(EnrolmentError):
    """The operator has not approved this site yet, or has suspended or revoked it."""


class CertificateExpired(EnrolmentError):
    """The caller's certificate has expired, or the machine's clock is wrong."""

    grpc_status = "UNAUTHENTICATED"


class ConnectionFailed(FoedusError):
    """No usable connection to the server."""

    exit_status = EXIT_UNREACHABLE
    grpc_status = "UNAVAILABLE"


class ServerUnreachable(ConnectionFailed):
    """The server did not respond at its address."""


class PeerUntrusted(ConnectionFailed):
    """The peer's certificate was not issued by this federation's authority."""

    grpc_status = "UNAUTHENTICATED"


class VersionMismatch(ConnectionFailed):
    """The site has another major version than the server, or is more than one minor version newer."""

    grpc_status = "FAILED_PRECONDITION"


class AttestationRequired(ConnectionFailed):
    """The federation requires attestation, and the call has no valid attestation token."""


class AttestationFailed(FoedusError):
    """The site's TPM produced no quote, or the server refused it."""

    exit_status = EXIT_REFUSED
    grpc_status = "PERMISSION_DENIED"


class AccessDenied(FoedusError):
    """The caller's role does not allow this call."""

    exit_status = EXIT_REFUSED
    grpc_status = "PERMISSION_DENIED"


class NotFound(FoedusError):
    """The run, site, model or file does not exist, or the caller may not access it."""

    exit_status = EXIT_USAGE
    grpc_status = "NOT_FOUND"


class ProtocolError(FoedusError):
    """A message violates the protocol."""

    grpc_status = "INVALID_ARGUMENT"


class StaleRound(ProtocolError):
    """The message belongs to a round that is over or was never opened for this site."""

    grpc_status = "FAILED_PRECONDITION"


class LayoutMismatch(ProtocolError):
    """Tensor names, shapes or dtypes differ from the run's layout."""


class MessageTooLarge(ProtocolError):
    """A declared or actual size exceeds its limit."""

    grpc_status = "RESOURCE_EXHAUSTED"


class CorruptTransfer(ProtocolError):
    """The received data does not match its checksum."""

    grpc_status = "DATA_LOSS"


class InvalidUpdate(ProtocolError):
    """An update has invalid values or an invalid weight."""


class RateLimited(FoedusError):
    """The caller exceeded its rate limit."""

    exit_status = EXIT_REFUSED
    grpc_status = "RESOURCE_EXHAUSTED"


class RoundFailed(FoedusError):
    """A round failed; the global model is unchanged."""

    grpc_status = "ABORTED"


class QuorumNotMet(RoundFailed):
    """Fewer updates than the quorum arrived before the deadline."""


class TooFewSites(RoundFailed):
    """Fewer sites than the plan's minimum are connected and able to train."""


class TooFewExamples(RoundFailed):
    """All accepted updates report zero examples, so their weighted mean is undefined."""


class TooFewUpdates(RoundFailed):
    """The aggregation rule needs more updates to tolerate f Byzantine sites."""


class SecureSumFailed(RoundFailed):
    """Secure aggregation was aborted; the server may already have learnt the sum.

    Attributes:
        reason: the abort code, such as "too-few"; "" where it was not passed on.
        blamed: the ids of the sites at fault, if any are known.
    """

    def __init__(self, message: str, *, reason: str = "", blamed: tuple[bytes, ...] = (), hint: str = "") -> None:
        super().__init__(message, hint=hint)
        self.reason = reason
        self.blamed = blamed


class TaskFailed(FoedusError):
    """The task's code raised an exception, crashed, ran out of memory or hung at a site."""


class AnalysisFailed(FoedusError):
    """The data do not support a statistical result, for example because of separation or collinearity."""


class BaseUnavailable(FoedusError):
    """A frozen tensor that the model names by digest is neither stored nor built by the task."""

    grpc_status = "FAILED_PRECONDITION"


class RunStateError(FoedusError):
    """The run's state does not allow the requested change."""

    exit_status = EXIT_USAGE
    grpc_status = "FAILED_PRECONDITION"


class PolicyRefused(FoedusError):
    """A site's own policy forbids the request."""

    exit_status = EXIT_REFUSED
    grpc_status = "PERMISSION_DENIED"


class BudgetExhausted(PolicyRefused):
    """The site has used up its round limit or privacy budget."""


class SiteVeto(PolicyRefused):
    """The site's policy does not allow this task, hour, cohort or code."""


class StoreError(FoedusError):
    """A storage operation failed at the server or a site."""


class SchemaTooNew(StoreError):
    """The database was written by a newer foedus."""

    exit_status = EXIT_USAGE


class DiskFull(StoreError):
    """The disk is full; no partial data was kept."""

    grpc_status = "RESOURCE_EXHAUSTED"


class Corrupt(StoreError):
    """A stored file is damaged or does not match its checksum."""


class DatabaseUnavailable(StoreError):
    """The server cannot reach its database, or has lost the connection. The open store is no longer usable."""

    grpc_status = "UNAVAILABLE"


class StorageUnavailable(StoreError):
    """The object store cannot be reached, or fails its requests."""

    grpc_status = "UNAVAILABLE"


class DatabaseInUse(StoreError):
    """Another process is writing to the server's PostgreSQL database."""


class SiteStateLost(FoedusError):
    """A site no longer has the state of its last counted update, and the run's algorithm cannot do without it."""

    grpc_status = "FAILED_PRECONDITION"


class Draining(FoedusError):
    """The server is shutting down and takes no new work."""

    exit_status = EXIT_UNREACHABLE
    grpc_status = "UNAVAILABLE"


class ExportFailed(FoedusError):
    """A CSV file, TensorBoard folder or MLflow store could not be written. The run is not affected."""


class Deadlock(FoedusError):
    """A simulation cannot continue because all participants are waiting for each other."""


def error_classes() -> dict[str, type[FoedusError]]:
    """Return all error classes by error code."""
    found: dict[str, type[FoedusError]] = {}
    pending = [FoedusError]
    while pending:
        error = pending.pop()
        found[error.__name__] = error
        pending.extend(error.__subclasses__())
    return found
