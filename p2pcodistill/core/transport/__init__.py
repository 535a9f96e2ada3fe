"""The network layer: the only sockets to other sites, with their rate limits and bandwidth estimates. Begin with `base`."""
