"""Flow control of file transfers: the memory budget, and the merging of striped uploads."""
