"""The textbook baselines for an unchanged script: FedAvg, D-PSGD and synchronous SGD, without nodes or frames.

All three are one collective operation, X <- W X, where row i of X is the vector of site i. Each script runs in a fork, as in
`forked`, until it reaches the next collective. Begin with `messages`. In the simulator, `job` alternates between the
forks and the `collectives`, and `site` drives one fork. In a fork, `modes` decides when a collective is due, and `vectors`
converts the model's tensors.
"""
