"""Float64 references for the committee's weighted rules. They share no code with the product."""

import numpy as np


def distances(rows):
    return np.linalg.norm(rows[:, None] - rows[None], axis=2)


def geometric_median(rows, f=None, smoothed=False):
    n = len(rows)
    scale = np.sort(distances(rows), axis=1)[:, n // 2].min()
    radius = scale * (0.45 * ((n - f) / f) ** 0.5 if smoothed else 1e-6)
    point = np.median(rows, axis=0)
    for _ in range(100 if scale else 0):  # a majority of equal rows is the median
        point = np.average(rows, axis=0, weights=1 / np.maximum(np.linalg.norm(rows - point, axis=1), radius))
    return point


def smoothed_median(rows, f):
    return geometric_median(rows, f, smoothed=True)


def mix_neighbours(rows, f):
    return rows[np.argsort(distances(rows), axis=1)[:, : len(rows) - f]].mean(axis=1)


def clip(rows, bound):
    return rows * (bound / np.maximum(np.linalg.norm(rows, axis=1), bound))[:, None]
