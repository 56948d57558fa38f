"""The production server's components, called directly instead of through gRPC."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field

from ...algorithms.interface import Tensors
from ...core.clock import Clock
from ...core.files import private_folder
from ...errors import NotFound
from ...models.modelfile import Model, ModelFile
from ...privacy.pki.identity import Identity
from ...protos.messages import Hello, Receipt, UploadHeader
from ...server.assembly import build_federation
from ...server.config import ServerConfig, ServerHome
from ...server.coordinators.gossip.relay import Relay
from ...server.federation import Federation
from ...server.rounds.assignments import find_broadcast, may_fetch
from ...server.rounds.suspension import suspend_distrusted
from ...server.rounds.uploads import UploadReceiver
from ...server.runs import RunManager
from ...server.services.site_messages import SessionHandler
from ...server.sessions import LiveSession
from ...server.storage.database import Store, open_store

MODELS_KEPT = 32  # size of the in-memory model cache


@dataclass(slots=True, eq=False)
class VirtualServer:
    """The state of one server process.

    Raises:
        StoreError: the state in its home cannot be opened.
    """

    home: ServerHome
    config: ServerConfig
    clock: Clock
    store: Store = field(init=False)
    fed: Federation = field(init=False)
    runs: RunManager = field(init=False)
    intake: UploadReceiver = field(init=False)
    conversation: SessionHandler = field(init=False)
    _models: OrderedDict[str, Model] = field(default_factory=OrderedDict)

    def __post_init__(self) -> None:
        private_folder(self.home.database.parent)
        self.store = open_store(self.home, self.config)
        self.fed = build_federation(self.home, self.config, self.clock, self.store)
        self.runs, self.intake = RunManager(self.fed), UploadReceiver(self.fed)
        self.conversation = SessionHandler(self.fed, Relay(self.fed))

    def enrol(self, site: str, signing_key: bytes) -> None:
        """Enrol a site, using its name in place of a certificate key digest."""
        self.fed.registry.add(site, "site", key_sha256=site, expires=float("inf"), signing_key=signing_key)

    def welcome(self, site: str, hello: Hello) -> LiveSession:
        """Open a site's session.

        Raises:
            NotApproved: it was suspended.
        """
        self.fed.registry.authorise(Identity(self.config.federation, "site", site), site)
        return self.conversation.begin(site, hello)

    def model(self, site: str, sha256: str) -> Model:
        """Return the model of a site's assignment. Sites share the object and must not modify it.

        Raises:
            NotFound: the site has no open assignment for this model.
        """
        if not may_fetch(self.fed, site, sha256):
            raise NotFound(f"no open assignment of {site!r} uses model {sha256[:12]}…")
        if sha256 not in self._models:
            self._models[sha256] = ModelFile.open(self.fed.blobs.path(sha256)).read()
            if len(self._models) > MODELS_KEPT:
                self._models.popitem(last=False)
        return self._models[sha256]

    def broadcast(self, site: str, sha256: str) -> Tensors:
        """Return the vectors that a site's assignment names besides its model. Raises like ``model``."""
        if (found := find_broadcast(self.fed, site, sha256)) is None:
            raise NotFound(f"no open assignment of {site!r} uses broadcast {sha256[:12]}…")
        return found[0].read_broadcast()

    async def receive_update(self, site: str, header: UploadHeader, update: bytes) -> Receipt:
        """Receive a complete update and return the receipt."""
        upload = await self.intake.begin(site, header)
        if isinstance(upload, Receipt):
            return upload
        try:
            if upload.file.received < len(update):
                self.intake.write(upload, upload.file.received, memoryview(update)[upload.file.received :])
            return await self.intake.finish(upload)
        finally:
            self.intake.abandon(upload)

    def recover(self) -> None:
        """Resume unfinished runs, as a server does at startup."""
        suspend_distrusted(self.fed)
        self.runs.recover()

    async def kill(self) -> None:
        """Simulate a crash: keep the committed state and write nothing more."""
        self.store.close()
        await self.runs.drain()
