"""Checks of a task before DP-SGD: whether it can learn, and how its gradients may be clipped."""
