"""The core: nodes that gossip compressed checkpoints between groups of ranks, and codistillation on these checkpoints.

It imports none of the other groups. A site has two kinds of processes:

- Its `node` runs the protocol (`gossip`) over ZeroMQ (`transport`), along a `topology`. It never imports torch.
- Its ranks (`group`) train. Their loop calls the codistiller (`codistill`), whose `strategies` learn from `teachers`.

Both handle frames (`checkpoint`), read the core's keys of a site's file (`config`), and report events (`telemetry`).
A feature joins the node as a `node.service.Service`, and the ranks as a `strategies.base.Strategy`.
"""
