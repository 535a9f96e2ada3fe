"""*Teachers*, the frozen copies of the neighbours' models at a site: their weights, their staleness, and the gate that
excludes harmful ones."""
