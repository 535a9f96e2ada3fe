"""Statistics of rows that lie at several sites, from sums alone: the cohort, regressions, and each site's own model.

Nothing here knows of files or networks. What needs the other sites is a generator that yields this site's part of a sum, and
is sent the total; see `summing`. All sites get the same totals, so they all take the same decisions.
"""
