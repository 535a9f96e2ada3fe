"""One global model without a server: asynchronous federated averaging with shares for each weight.

    global model = start + the sum over all members j of contribution[j]

Each site writes only its own contribution, and publishes it as a signed chain of frames, of which the newest counts. So
whoever holds the same versions holds the same model. At each exchange, site i does this, weight by weight:

    pseudo-gradient  = its weights - the global model as it knows it
    share            = size[i] * importance[i] / the sum over j of size[j] * importance[j]
    contribution[i] += share * pseudo-gradient

Its own pseudo-gradient stands in for those of the others until their frames are in. Its weights then become the global
model plus what it has learnt meanwhile. For training from scratch, `outer` takes an outer step on the pseudo-gradient, and
with `elastic`, the members share one budget of tokens instead of keeping pace.

With equal timing and without importance, this is FedAvg (McMahan et al. 2017). Importance is the root of Adam's second
moment, as in Fisher merging (Matena and Raffel 2022). Label shift is corrected by logit adjustment (Menon et al. 2021).

A large model is cut into fragments, which take turns at this. Each has one rank as its owner, which does its arithmetic
and its coding when rank 0 says so (`owners`, `series`).

Begin with `syncing`, which every rank runs, and `membership`, which decides on rank 0. `correction` says how
training can go on meanwhile, and `history` why no contribution is ever taken out of the sum. The formulas above are those
of `dense` steps. `sparse` ones add up in a single vector, and `steps` has the interface of both. `forks` decides whose
work counts after members have trained apart.
"""
