"""Statistical analyses, each computed as a series of secure sums. See docs/design/secagg/analyses.md."""
