"""The core's keys of a site's file, the roster of members, and `strict`, which reads and checks all files that users write.

Each feature has its table in a module `config` of its own. `p2pcodistill.assembly.config` joins them.
"""
