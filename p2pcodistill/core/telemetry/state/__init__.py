"""Derives a site's state from its event log, for the live view, `status` and the node. Begin with `site`."""
