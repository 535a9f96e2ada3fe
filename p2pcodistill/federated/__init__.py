"""Federated learning on the core: one `global_model` without a server, masked `sums`, `cross_site` evaluation and `privacy`.

Each folder is only imported when it is used, and its module `feature` lists all that it adds.
"""
