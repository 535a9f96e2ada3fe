"""Differential privacy at one site: private data reach what leaves it through noisy sums of clipped gradients alone.

A step (`training`) is charged to the `ledger`, draws its batch and its noise from the system (`chance`), and clips each
row's gradient (`gradients`); this is DP-SGD (Abadi et al. 2016). `accounting` finds the noise for the site's epsilon.
`guard` sees to it that nothing else changes the model. `report.privacy_statement` says all this in words.

`ledger` needs no torch: the node reads it.
"""
