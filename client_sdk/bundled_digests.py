"""Code digests of the task packages that ship with foedus, so that an upgrade keeps their pins valid."""

from __future__ import annotations

# The digests of each package: released ones first, the current one last. Replace the last after editing a package.
DIGESTS = {
    "foedus.examples.heart": (
        "0cefb0be07ba1a1581dd00cbca00abd58f223b9916327f00458c694c694448a4",
        "48b75722b10250900205aefec382d45e4d3aea26e55142a456905e90e1bc7f56",
    ),
    "foedus.examples.shakespeare": (
        "dddad3f45416796929ec95bf1a87f2f4f94660d57c10015f93328b2c46348fbf",
        "4e6ecb3b591f2a9e58163ca8966a3829a2d8a97ac00b856aa748aaf961566a4b",
    ),
    "foedus.simulations.datasets": (
        "cead2c8988899daae8f8ae7b6cdd32d592125d24af89ef8b15ad3c83e48eeabf",
        "c87be2684cecd1661af668cd1db593cede40046b261a836ebe7292bc69b25ceb",
    ),
}
SUCCESSORS = {released: digests[-1] for digests in DIGESTS.values() for released in digests[:-1]}
