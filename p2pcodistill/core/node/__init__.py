"""A site's *node*: the process that does its networking, stores checkpoints and supervises the training ranks. It never
imports torch. Begin with `process`."""
