"""Virtual-time simulation of a server and hundreds of sites in one process."""
