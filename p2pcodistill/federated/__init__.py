"""Federated learning on the core: one `global_model` without a server, masked `sums`, `privacy`, and a site's `own_model`.

A folder with a module `feature` is only imported when it is used, and that module lists all that it adds. `codistiller` has
the methods of a training loop, and `results` the model that any site keeps.
"""
