"""Server phases of the frozen modes."""
