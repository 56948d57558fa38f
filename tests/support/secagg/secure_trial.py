"""Pairwise masking test federation on a loopback server: five real sites with a known sum, and optional raw sites."""

from __future__ import annotations

import numpy as np
from foedus.client_sdk.storage.home import SiteHome
from foedus.client_sdk.storage.secagg_store import SecAggStore
from foedus.models.layout import infer_layout
from foedus.models.modelfile import Model
from foedus.plan import Plan
from foedus.privacy.secagg.client.state import SiteState
from foedus.protos.messages import Phase, Work
from loopback import plan
from raw_sums import RawMember, raw_member
from real_sites import LoopbackFederation, make_adder

VALUES = (0.5, -1.0, 2.0, 0.25, 1.0)
ARRAYS = {"w": np.zeros(3, np.float32)}
LAYOUT = infer_layout(ARRAYS)


def secure_plan(num_sites: int = 5, **changes: object) -> Plan:
    """One masked round that waits for so many sites; five are enough."""
    values: dict[str, object] = {
        "protection": "masks",
        "cohort": {"minimum": num_sites, "quorum": 5, "deadline_seconds": 30},
        "aggregator": {"weighting": "uniform"},
        **changes,
    }
    return plan(**values)


def initial(value: float = 0.0) -> Model:
    """Three times the same value."""
    return Model.of(LAYOUT, {"w": np.full(3, value, np.float32)})


class SecureTrial(LoopbackFederation):
    """A federation whose sites add known values. It starts with no sites."""

    def __init__(self, folder, **settings):
        super().__init__(folder, **settings)
        self.homes = []

    async def enrol(self, *values: float, policy: str = "", names: tuple[str, ...] = (), **options) -> list[SiteHome]:
        """Homes of sites that add these values."""
        first = len(self.homes)
        names = names or tuple(f"site-{first + n}" for n in range(len(values)))
        made = [
            await self.add_site(name, source=make_adder(value), policy=policy, **options)
            for name, value in zip(names, values, strict=True)
        ]
        self.homes += made
        return made

    async def raw(self, home: SiteHome) -> RawMember:
        """The site as one that speaks by hand."""
        return await raw_member(self.local, home, LAYOUT)

    async def submit(self, wanted: Plan | None = None, start: float = 0.0) -> str:
        """Start a run; its id."""
        return await self.local.submit(wanted or secure_plan(), initial(start))

    async def is_the_mean_of(self, run: str, *values: float, start: float = 0.0, without: str = ""):
        """Return the run, which must finish with this mean and name only the sites ``without`` as missing."""
        shown = await self.local.ended(run)
        assert shown.state == "finished", shown.reason
        assert shown.reason.partition(" (")[0] == (without and f"went on without {without}"), shown.reason
        expected = np.full(3, np.float32(start) + np.float32(np.mean(values)))
        # Sites add noise of one float32 spacing to an asynchronous update.
        is_dithered = self.local.fed.runs.find(run).plan.buffer is not None
        atol = is_dithered * 2 * np.spacing(np.float32(abs(start) + max(map(abs, values))))
        np.testing.assert_allclose(self.local.model(shown.last_sha256).trainable_D, expected, rtol=0, atol=atol)
        return shown

    def verdicts(self, run: str, round: int = 1) -> dict[str, str]:
        """What became of each site."""
        parts = self.local.fed.participations.in_phase(run, round, Phase.TRAIN)
        return {part.site: str(part.verdict) for part in parts}

    def reason(self, run: str, site: str, round: int = 1) -> str:
        """Code and reason of what became of a site."""
        part = self.local.fed.participations.find(Work(run, round, Phase.TRAIN), site)
        return f"{part.code}: {part.reason}"

    def attempt(self, run: str, round: int = 1) -> int:
        """The number of the latest attempt."""
        return self.local.fed.rounds.find(run, round).attempt

    def phase(self, run: str, round: int = 1):
        """Which messages the secure sum collects; None where there is none."""
        session = self.local.fed.secagg.find(Work(run, round, Phase.TRAIN))
        return session.state.phase if session else None

    def hold(self, *homes: SiteHome) -> None:
        """Training begins to wait."""
        for home in homes:
            (home.path / "hold").touch()

    def let_go(self, *homes: SiteHome) -> None:
        """Training goes on."""
        for home in homes:
            (home.path / "hold").unlink()

    def trained(self, home: SiteHome) -> list[str]:
        """The rounds in which a site has trained, as often as it did."""
        path = home.path / "trained"
        return path.read_text().split() if path.exists() else []


def kept(home: SiteHome, run: str, round: int = 1) -> SiteState | None:
    """What a site that is not running has kept of a session."""
    store = SecAggStore.open(home.sums)
    try:
        return store.find(run, round)
    finally:
        store.close()
