"""A site's node: it has the network and the store, and no torch. Begin with `process`."""
