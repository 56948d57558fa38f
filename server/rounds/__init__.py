"""Building blocks of a round: site sampling, assignments, uploads, evaluation and stopping."""
