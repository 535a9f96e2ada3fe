"""Masked sums across the members of a run: an all-reduce between sites, in which nobody sees another's part.

1. Rank 0 turns a tensor into fixed-point numbers (`numbers`), and asks its node for the sum (`summing`, `asking`).
2. The node signs an *entry* with a new X25519 key. Like all `records`, it is passed on to every member (`spreading`).
3. Once all have entered, or the wait is over, it publishes its *part* for a *proposal*, a set of entries (`tally`). The part
   is hidden by a mask for each other member of that set, which this one subtracts again (`masks`; Bonawitz et al. 2017).
4. Whoever holds all parts of the proposal adds them, and keeps the *total* for restarts and for members that come late.

A member that has added is awaited (`contributors`). Only once all others have retired it, or if the caller has limited the
wait, do they propose a smaller set, with new masks. `party` is all that a node does; it has no clock and
no socket, and needs neither PyTorch nor NumPy. `head` is the first user: a classifier's last layer from sums.
"""
