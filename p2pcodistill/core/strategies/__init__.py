"""The methods by which a site learns from the others. Each is a `base.Strategy`, which the codistiller calls.

Each has a file or a folder: `distillation`, `shared_examples`, `written_text` and `averaging`.
"""
