"""Joins the core and the features into the product.

The core has base classes that know no feature. Each module here has the subclass or the list that adds all features: to a
site's file, its plan, its events, its state, and `join`.
"""
