"""A site's side of the built-in tabular task: training on a registered table, and scoring files."""
