"""How good a model is, with confidence intervals. `scores` has the results and needs no numpy; the others compute them."""
