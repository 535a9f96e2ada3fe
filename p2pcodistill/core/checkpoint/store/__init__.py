"""The store, which keeps a site's own frames and those of its peers on disk. Begin with `store`."""
