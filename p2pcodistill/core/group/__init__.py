"""The training ranks' side of a site: `join`, and their link to the node, the local process that does the networking.
Begin with `joining`."""
