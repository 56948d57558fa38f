"""Merge ledgers: signed records of the models that sites send and merge in a gossip run, and their audit."""
