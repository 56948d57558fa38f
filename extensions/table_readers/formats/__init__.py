"""File formats: each module turns a file into cells, without interpreting them."""
