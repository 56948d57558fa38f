"""The parts that linear, logistic, Poisson and Cox regression share. ``base`` puts them together."""
