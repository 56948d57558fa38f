"""Load the examples of a Poisson sample so that none depends on another."""
