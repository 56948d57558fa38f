"""Code digests of the task packages that ship with foedus, so that an upgrade keeps their pins valid."""

from __future__ import annotations

# The digests of each package: released ones first, the current one last. Replace the last after editing a package.
DIGESTS = {
    "foedus.examples.heart": (
        "0cefb0be07ba1a1581dd00cbca00abd58f223b9916327f00458c694c694448a4",
        "b2a104b0b1a2d6d86e2900c3fd1a47746ed4dbe9ad0ae6664411e6590eb52732",
    ),
    "foedus.examples.shakespeare": (
        "dddad3f45416796929ec95bf1a87f2f4f94660d57c10015f93328b2c46348fbf",
        "3d43c8cf416bd7ae6f93bd8b93e8696623179b5123f182fb65bb5dd0ae555e07",
    ),
    "foedus.simulations.datasets": (
        "cead2c8988899daae8f8ae7b6cdd32d592125d24af89ef8b15ad3c83e48eeabf",
        "dedc2a5bbe0091328a5542326a564bf6365cf1da2f7fe36bc4ac9c7087788238",
    ),
}
SUCCESSORS = {released: digests[-1] for digests in DIGESTS.values() for released in digests[:-1]}
