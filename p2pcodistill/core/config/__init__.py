"""The core's keys of a site's configuration file, the list of members (`roster`), and `strict`, which parses and
validates all files that users write.

Each feature has its table in a module `config` of its own. `p2pcodistill.assembly.config` joins them.
"""
