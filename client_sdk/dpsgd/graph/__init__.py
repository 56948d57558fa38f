"""Check the traced graph of one example, and run it on the slots of a pass."""
