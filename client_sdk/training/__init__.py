"""Local PyTorch training in one process."""
