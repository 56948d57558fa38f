"""Remote attestation with a TPM 2.0: the evidence that a site sends, and its verification."""

from typing import TYPE_CHECKING

from ...core.extensions import export_lazily

if TYPE_CHECKING:
    from .chain import parse_certificate
    from .commands import attestation
    from .encoding import split_certificates
    from .server import AttestationGate
    from .site.attester import Attester, measure_code
    from .site.doctor import examine_attestation
    from .verifier import Evidence
else:
    __getattr__ = export_lazily(__name__)
