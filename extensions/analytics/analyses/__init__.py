"""Statistical analyses, each computed as a series of masked sums. See docs/extensions/analytics-design.md."""
