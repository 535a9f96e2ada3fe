"""The ways in which a site learns from the others. Each is a `base.Strategy`, which the codistiller calls.

Each has a file or a folder: `distillation`, `shared_examples` and `averaging`. They share `checks`.
"""
