"""The attestation check of ``foedus site doctor``."""

from __future__ import annotations

from ....client_sdk.config import SiteConfig
from ....client_sdk.findings import Finding, fail_check
from ....client_sdk.storage.home import SiteHome
from ....errors import FoedusError
from ....privacy.attested_code import CodeDigests
from .attester import Attester, measure_code

_NAME = "attestation"


async def examine_attestation(home: SiteHome, config: SiteConfig, address: str) -> list[Finding]:
    """Attest with the code that is now on disk. There is no finding if neither side is set up for attestation."""
    attester = Attester(home, config.attestation)
    try:
        code = measure_code(home, config) if config.attestation else CodeDigests({})
        async with attester.open_channel(address) as channel:
            reference = await attester.attest(channel, code)
    except FoedusError as error:
        return [fail_check(_NAME, error)]
    if reference is not None:
        return [Finding(_NAME, True, f"verified by the server as {reference!r}")]
    return [Finding(_NAME, True, "the server does not require it of this site")] if config.attestation else []
