"""DP-SGD at a site: sums of clipped gradients, Poisson samples and noise."""
