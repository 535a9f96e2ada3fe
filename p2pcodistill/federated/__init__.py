"""Federated learning on the core: one `global_model` without a server, masked `sums`, `privacy`, and a site's `own_model`.

A feature has its table of a site's file in its module `config`, and its side of the node, if it has one, in `services/`.
`codistiller` has the methods that they add to a training loop.
"""
