"""Per-sample gradients of single layers and operations, from which the paths are built."""
