"""The statistical methods, one per module. ``registry`` lists them."""
