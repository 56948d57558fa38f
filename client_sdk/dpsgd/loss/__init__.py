"""Per-sample losses, and their class weights."""
