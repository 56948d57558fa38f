"""Find the metrics that are means over examples, which private evaluation can compute from single examples."""
