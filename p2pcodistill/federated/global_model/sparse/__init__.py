"""Sparse (top-k) outer steps, with which a site needs no copy of each member's contribution.

    global model = initial weights + one sum of all members' steps, in integers

Each member publishes its steps as an append-only log. Integers sum to the same bits in any order, so a site only has to
remember the last step that it has added of each member. Periodically, it stores the sum as a checkpoint, and old steps
are pruned. A site that lacks such steps downloads the checkpoint of a neighbour.

Begin with `steps`, which a `LocalMember` calls. `optimizer` computes a step, `coding` turns it into bytes, and `entries`
into frames, the files that nodes exchange. `logs` reads these, and `total` sums them. `gaps` decides when a `checkpoint`
is needed, and `storing` has the node store or download it (`service`). FORMAT.md in core/checkpoint specifies the bytes.
"""
