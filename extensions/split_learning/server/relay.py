"""The open links of split learning, each between a data site and the split worker. Nothing about them is stored."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from ....errors import AccessDenied
from ....privacy.committee.member.links import PipeEnd, open_pipe
from ....protos.messages import Work


@dataclass(slots=True, eq=False)
class SplitLink:
    """One site's link to the worker for one job. While it is open, the worker may act for the site in that job.

    Attributes:
        id: The random name by which the worker refers to the link.
        claimed: Whether the worker has connected.
    """

    id: str
    site: str
    worker: str
    work: Work
    site_end: PipeEnd
    worker_end: PipeEnd
    claimed: bool = False


@dataclass(slots=True)
class SplitRelay:
    """The open links. A site has at most one for each job."""

    _links: dict[tuple[str, Work], SplitLink] = field(default_factory=dict)

    @contextmanager
    def open(self, site: str, worker: str, work: Work) -> Iterator[SplitLink]:
        """Keep a new link open during the block. It replaces the site's earlier link for the same work."""
        if (earlier := self._links.get((site, work))) is not None:
            earlier.site_end.close()
        link = self._links[site, work] = SplitLink(secrets.token_hex(16), site, worker, work, *open_pipe())
        try:
            yield link
        finally:
            link.site_end.close()
            if self._links.get((site, work)) is link:
                del self._links[site, work]

    def find(self, worker: str, id: str) -> SplitLink:
        """Return one of a worker's links, or raise AccessDenied."""
        for link in self.list_links(worker):
            if link.id == id:
                return link
        raise AccessDenied(f"{worker!r} is not the split worker of an open link with this id")

    def claim(self, worker: str, id: str) -> SplitLink:
        """Return the link that a worker connects to. Raises like ``find``, also on a second claim."""
        if (link := self.find(worker, id)).claimed:
            raise AccessDenied(f"{worker!r} has already connected to this link")
        link.claimed = True
        return link

    def find_uploader(self, worker: str, id: str, work: Work) -> str:
        """Return the site for which a worker may upload an update of ``work``, or raise AccessDenied."""
        if (link := self.find(worker, id)).work != work:
            raise AccessDenied(f"the link of {worker!r} is not for {work}")
        return link.site

    def list_links(self, worker: str) -> list[SplitLink]:
        """Return a worker's open links."""
        return [link for link in self._links.values() if link.worker == worker]

    def drop_unclaimed(self, worker: str) -> None:
        """Close the links whose requests a worker may have missed when its session ended. Their sites call again."""
        for link in self.list_links(worker):
            if not link.claimed:
                link.site_end.close()
