"""Plan validation and session parameters of the frozen modes."""
