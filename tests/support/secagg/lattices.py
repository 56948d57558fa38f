"""Lattice attack that recovers integer vectors from their Gram matrix by LLL reduction (Cohen 1993, 2.6.7).

Shape suffixes: N vectors, D values per vector.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

Matrix = list[list[int]]
HEAVY = 1 << 600  # what a step of a combination weighs against a step of its factors


def vectors_from(gram_NN: Sequence[Sequence[int]], num_values: int) -> npt.NDArray[np.int64] | None:
    """The N x D vectors with these products, but for the order and signs of their values; None where it fails.

    Combinations of them that are unit vectors are looked for: products with those are the values.
    """
    n = len(gram_NN)
    weighed = [[HEAVY * gram_NN[i][j] + (i == j) for j in range(n)] for i in range(n)]
    gram = np.array(gram_NN, object)
    basis = np.array(_reduced(weighed)[n - num_values :], object)
    if not np.array_equal(basis @ gram @ basis.T, np.eye(num_values, dtype=int)):
        return None
    return np.asarray(gram @ basis.T, np.int64)


def _reduced(gram: Matrix) -> Matrix:
    """The factors of a reduced basis, the shortest vectors first."""
    n, k, known = len(gram), 1, 0
    rows = [[int(i == j) for j in range(n)] for i in range(n)]
    norms, mu = [1, gram[0][0]] + [0] * (n - 1), [[0] * n for _ in range(n)]

    def orthogonalise(k: int) -> None:
        for j in range(k + 1):
            value = sum(a * gram[i][m] * b for i, a in enumerate(rows[k]) for m, b in enumerate(rows[j]) if a and b)
            for i in range(j):
                value = (norms[i + 1] * value - mu[k][i] * mu[j][i]) // norms[i]
            if j < k:
                mu[k][j] = value
            else:
                norms[k + 1] = value

    def shorten(k: int, by: int) -> None:
        times = (2 * mu[k][by] + norms[by + 1]) // (2 * norms[by + 1])
        rows[k] = [a - times * b for a, b in zip(rows[k], rows[by], strict=True)]
        mu[k][by] -= times * norms[by + 1]
        for i in range(by):
            mu[k][i] -= times * mu[by][i]

    def swap(k: int) -> None:
        rows[k], rows[k - 1] = rows[k - 1], rows[k]
        mu[k][: k - 1], mu[k - 1][: k - 1] = mu[k - 1][: k - 1], mu[k][: k - 1]
        own = mu[k][k - 1]
        norm = (norms[k - 1] * norms[k + 1] + own * own) // norms[k]
        for i in range(k + 1, known + 1):
            before = mu[i][k]
            mu[i][k] = (norms[k + 1] * mu[i][k - 1] - own * before) // norms[k]
            mu[i][k - 1] = (norm * before + own * mu[i][k]) // norms[k + 1]
        norms[k] = norm

    while k < n:
        if k > known:
            known = k
            orthogonalise(k)
        shorten(k, k - 1)
        if 4 * (norms[k + 1] * norms[k - 1] + mu[k][k - 1] ** 2) < 3 * norms[k] ** 2:
            swap(k)
            k = max(1, k - 1)
            continue
        for by in range(k - 2, -1, -1):
            shorten(k, by)
        k += 1
    return rows
