"""A site's held-out set: a split that stays the same, and a check that it does not overlap the training set."""
