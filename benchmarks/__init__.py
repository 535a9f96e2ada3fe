"""Benchmarks: `python -m benchmarks NAME` runs one, and `make results` all. Each figure is one line of JSON.

`privacy` is in no folder, because manuals have shown `python -m benchmarks.privacy`.
"""
