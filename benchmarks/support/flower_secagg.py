"""Secure aggregation workloads using Flower's SecAgg+ primitives, called as its client mod and workflow do.

Shape suffix: D coordinates.
"""

from __future__ import annotations

import os

import numpy as np
import numpy.typing as npt
from support.timing import Workload

CLIPPING, TARGET, MODULUS = 8.0, 1 << 22, 1 << 32  # Flower's default range and a 32-bit modulus


def flower_workloads(update_D: npt.NDArray[np.float32], n: int, threshold: int) -> dict[str, Workload]:
    """Return Flower's workloads under the names of their foedus counterparts, or none without flwr."""
    try:
        from flwr.common import ndarray_to_bytes
        from flwr.common.secure_aggregation.crypto.shamir import combine_shares, create_shares
        from flwr.common.secure_aggregation.crypto.symmetric_encryption import encrypt, generate_shared_key
        from flwr.common.secure_aggregation.ndarrays_arithmetic import (
            parameters_addition,
            parameters_mod,
            parameters_multiply,
            parameters_subtraction,
        )
        from flwr.common.secure_aggregation.quantization import quantize
        from flwr.common.secure_aggregation.secaggplus_utils import pseudo_rand_gen
        from flwr.supercore.primitives.asymmetric import (
            bytes_to_private_key,
            bytes_to_public_key,
            generate_key_pairs,
            private_key_to_bytes,
            public_key_to_bytes,
        )
    except ImportError:
        return {}
    shape, seed = [update_D.shape], os.urandom(32)
    private, public = private_key_to_bytes(generate_key_pairs()[0]), public_key_to_bytes(generate_key_pairs()[1])
    shares = create_shares(private, threshold, n)
    row = [part.astype(np.int64) for part in quantize([update_D], CLIPPING, TARGET)]

    def agree_key() -> bytes:
        return generate_shared_key(bytes_to_private_key(private), bytes_to_public_key(public))

    def masks(start: list[npt.NDArray[np.int64]], seeds: list[bytes]) -> list[npt.NDArray[np.int64]]:
        for number, mask_seed in enumerate(seeds):
            add = parameters_subtraction if number % 2 else parameters_addition
            start = add(start, pseudo_rand_gen(mask_seed, MODULUS, shape))
        return parameters_mod(start, MODULUS)

    def upload() -> object:
        quantised = quantize(parameters_multiply([update_D], 0.5), CLIPPING, TARGET)
        return [ndarray_to_bytes(part) for part in masks(quantised, [seed, *(agree_key() for _ in range(n - 1))])]

    def deal() -> object:
        create_shares(private, threshold, n)
        create_shares(seed, threshold, n)
        return [encrypt(agree_key(), bytes(300)) for _ in range(n - 1)]

    def add_up() -> object:
        total = row
        for _ in range(n - 1):
            total = parameters_mod(parameters_addition(total, row), MODULUS)
        return masks(total, [seed] * n)

    return {
        "masks": lambda: masks(row, [seed] * n),
        "masked upload": upload,
        "site: check keys, deal shares": deal,
        "server: open": lambda: [combine_shares(shares[:threshold]) for _ in range(n)],
        "server: add up": add_up,
    }
