"""Record the operators that the code of one example runs."""
