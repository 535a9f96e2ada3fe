"""Habits of people who train on GPUs. Each is a small script, which runs at two real nodes and alone.

`catalogue` lists them, and `trial` runs and judges one. `script` is what the nodes launch.
"""
