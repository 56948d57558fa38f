"""The rule "agreement" on whole vectors in float64, as docs/design/agreement.md states it."""

import statistics

import numpy as np


def agree(updates, f, sizes, scores):
    """Return the aggregate, the weights and the new scores."""
    n, groups = len(updates), []
    for group in np.split(np.array(updates, np.float64), np.cumsum(sizes)[:-1], axis=1):
        norms = sorted(np.linalg.norm(row) for row in group)
        radius = min(2 * norms[n - 1 - f] - norms[f], 2 * statistics.median_low(norms))
        groups.append([row * min(1, radius / np.linalg.norm(row)) for row in group])
    clipped = np.hstack(groups)
    units = [row / np.linalg.norm(row) for row in clipped]
    cosines = [sorted(units[i] @ units[j] for j in range(n) if j != i) for i in range(n)]
    typical = statistics.median(abs(value) for row in cosines for value in row)
    strengths = [np.linalg.norm(row) for row in cosines]
    penalties = [np.interp(one / sorted(strengths)[-f - 1], [1.5, 2], [0, 1]) for one in strengths]
    opposition = [penalties[i] - statistics.mean(cosines[i][: n - f]) / typical for i in range(n)]
    scores = [0.7 * scores[i] + max(0, opposition[i] - max(0, sorted(opposition)[-f - 1])) for i in range(n)]
    weights = np.array([max(0.02, np.interp(one - sorted(scores)[-f - 1], [0.5, 2], [1, 0])) for one in scores])
    return np.average(clipped, axis=0, weights=weights), weights / weights.sum(), np.array(scores)


def draw_noisy(n, size, seed=0, attackers=0):
    """Updates of unequal sites with unit noise. The last ``attackers`` oppose the signal a little, without noise."""
    rng = np.random.default_rng(seed)
    signal, harm = rng.normal(size=(2, size))
    updates = np.linspace(0.3, 0.8, n)[:, None] * signal + rng.normal(size=(n, size))
    updates[n - attackers :] = 3 * (harm - 0.4 * signal)
    return updates.astype(np.float32)
