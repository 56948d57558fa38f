"""Statistical analyses, each computed as a series of masked sums. See docs/design/secagg/analyses.md."""
