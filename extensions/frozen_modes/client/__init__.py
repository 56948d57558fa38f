"""Client phases and policy checks of the frozen modes."""
