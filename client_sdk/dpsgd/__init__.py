"""DP-SGD at a site: Poisson sampling, per-sample gradient clipping and Gaussian noise."""
