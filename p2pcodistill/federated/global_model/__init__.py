"""One global model without a server: asynchronous federated averaging, with per-parameter aggregation weights.

    global model = start + the sum over all members j of contribution[j]

The *members* are the sites of the run, the *start* is their common initial weights, and a member's *contribution* is the
sum of its updates so far. Each site writes only its own contribution, and publishes it as signed, compressed checkpoints
(*frames*), of which the newest counts. So all sites that have the same versions have the same model. At each exchange,
site i computes this for every parameter:

    pseudo-gradient  = its weights - its current copy of the global model
    share            = size[i] * importance[i] / the sum over j of size[j] * importance[j]
    contribution[i] += share * pseudo-gradient

`share` is its aggregation weight. Its own pseudo-gradient stands in for those of the others until their frames have
arrived. Its weights then become the global model plus the local updates that it has made meanwhile. For training from
scratch, `outer` applies an outer optimizer to the pseudo-gradient. With `elastic`, the members share one token budget
instead of waiting for each other.

With equal timing and without importance, this is FedAvg (McMahan et al. 2017). Importance is the square root of Adam's
second moment, as in Fisher merging (Matena and Raffel 2022). Label shift is corrected by logit adjustment (Menon et al.
2021).

A large model is split into fragments, which are synchronised in rotation. Each has one owning rank, which does its
arithmetic and its encoding when rank 0 calls it (`owners`, `series`).

Begin with `syncing`, which every rank runs, and `membership`, which makes the decisions on rank 0. `correction` explains
how training continues during an exchange, and `history` why no contribution is ever removed from the sum. The formulas
above are those of `dense` steps. `sparse` steps are summed in a single vector, and `steps` has the interface of both.
`forks` decides whose updates count after a network partition.
"""
