"""Scenario files that reproduce published experiments, and the ``foedus simulate`` command that runs them."""
