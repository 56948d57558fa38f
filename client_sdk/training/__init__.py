"""Local training without DP-SGD, and the loading, optimizers and algorithms that DP-SGD shares with it."""
