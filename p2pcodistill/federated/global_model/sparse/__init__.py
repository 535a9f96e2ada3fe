"""Sparse outer steps, with which a site needs no vector for each member.

    global model = start + one sum of all members' steps, in whole numbers

Each member publishes its steps as a log. Whole numbers add up to the same bits in any order, so a site only has to remember
the last step that it has added of each member. Now and then, it stores the sum as a checkpoint, and old steps are pruned. A
site that lacks such steps fetches the checkpoint of a neighbour.

Begin with `steps`, which a `LocalMember` calls. `optimizer` makes a step, `coding` turns it into bytes, and `entries`
into frames. `logs` reads these, and `total` adds them up. `gaps` decides who needs a `checkpoint`, and
`storing` has the node keep or fetch it (`service`).
FORMAT.md in core/checkpoint specifies the bytes.
"""
