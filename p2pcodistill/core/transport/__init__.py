"""The only sockets to other sites, with their rate limits and estimates of bandwidth. Begin with `base`."""
