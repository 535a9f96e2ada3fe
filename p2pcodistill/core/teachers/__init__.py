"""The neighbours' models at a site: their weights, their staleness, and the gate that keeps harmful ones out."""
