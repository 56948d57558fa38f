"""The three paths to a sum of clipped per-sample gradients. ``../README.md`` compares them."""
