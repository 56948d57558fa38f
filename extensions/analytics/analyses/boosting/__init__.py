"""The parts of gradient-boosted trees. ``methods.boosted_trees`` combines them."""
