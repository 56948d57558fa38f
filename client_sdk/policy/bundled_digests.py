"""Code digests of the tasks that ship with foedus, so that ``policy.toml`` still allows them after an upgrade."""

from __future__ import annotations

# The digests of each package: those of earlier releases, then the current one if it differs.
DIGESTS = {
    "foedus.examples.heart": (
        "0cefb0be07ba1a1581dd00cbca00abd58f223b9916327f00458c694c694448a4",
        "2710757280b08e401b6a37eb3d9c39847807c1a90c958e13a6e792b0d87a0a74",
        "0ead12afe9261d2f6160407efc4fd083f3621dbb71d1e44096e2d9b6df6e599e",
        "cd83f714adb220d0225b0714076fe191d3d15e8b76c5f3a5c6835f5a71f20564",
        "3cf821ba2358eb1449390675fc93a42e96ef1a9c917ae792493a61ee4ff042f5",
        "fe44ea5d5d0347c25c3a02c91f0ff2bc211fc316be63ce9765ebd33649298d26",
    ),
    "foedus.examples.notes": (
        "c84d4869a80b6d3d25222a29c2443e7c47828f3b757495d8c93a6e7d55202b22",
        "975c0e2fae10e73eee21e80e26a6a79cc541603ed66d61036da473dcdd729722",
    ),
    "foedus.examples.shakespeare": (
        "dddad3f45416796929ec95bf1a87f2f4f94660d57c10015f93328b2c46348fbf",
        "028762774d7680778b11fc9f941aefc29fa53e34d6f1be883991fad8b49b074d",
        "6db67235963873b21e58c45f9529c89947bcbd97c01690692b6812ec2cfbb9c7",
        "471b9f7be98b32b58f6f104459e00e1a076b34c3a1d980634762e9002fdba535",
    ),
    "foedus.simulations.datasets": (
        "cead2c8988899daae8f8ae7b6cdd32d592125d24af89ef8b15ad3c83e48eeabf",
        "f4a787bf7bdf50a418e54b034d09ef2820bb07022a087c14bcd3c9e8bff9dcbe",
    ),
}
SUCCESSORS = {released: digests[-1] for digests in DIGESTS.values() for released in digests[:-1]}
