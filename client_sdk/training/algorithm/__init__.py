"""The site half of the plan's algorithm at run time."""
