"""Run several sites in one process. In round 1 of every run, the last site deals shares of the wrong seed."""

import asyncio
import sys
from pathlib import Path

import eager_sites
import pytest
from foedus.client_sdk.storage.home import SiteHome
from foedus.core import logs

sys.path.append(str(Path(__file__).resolve().parents[1] / "support" / "secagg"))

from faulty_sites import deals_shares_of_another_seed

if __name__ == "__main__":
    eager_sites.hurry()
    logs.configure("info", format="text")
    spoiler = SiteHome(Path(sys.argv[-1]))
    deals_shares_of_another_seed(pytest.MonkeyPatch(), spoiler, lambda state: state.descriptor.round == 1)
    asyncio.run(eager_sites.serve())
