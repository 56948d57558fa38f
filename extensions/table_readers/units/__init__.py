"""Find and convert the units of measurement of a column."""
