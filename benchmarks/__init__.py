"""Benchmarks: `make bench` runs all, `python -m benchmarks NAME` some. Each figure is one line of JSON.

`departures`, `privacy` and `topologies` are in no folder, because manuals have shown `python -m benchmarks.NAME` for them.
"""
