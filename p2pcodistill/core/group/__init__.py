"""The ranks' side of a site: `join`, and the link between the ranks and their node. Begin with `joining`."""
