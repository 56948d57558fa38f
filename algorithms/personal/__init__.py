"""The parts that personalised algorithms share. See docs/guides/algorithms.md."""
