"""Public parameters of the frozen modes."""
