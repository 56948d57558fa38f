"""Task adapters for PyTorch, NumPy and scikit-learn models."""
