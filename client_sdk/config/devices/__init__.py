"""The choice of a site's devices, and their diagnosis."""
