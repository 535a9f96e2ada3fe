"""The store, which keeps the compressed checkpoints (*frames*) of a site and of its peers on disk. Begin with `store`."""
