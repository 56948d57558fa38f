"""Gossip averaging for decentralised training: topologies, mixing weights and mixing methods, without I/O."""
