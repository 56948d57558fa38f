"""Messages and arithmetic of the frozen modes."""
