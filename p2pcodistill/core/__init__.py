"""The core of p2pcodistill: nodes that gossip compressed checkpoints between sites, and codistillation from these
checkpoints.

A *site* is one participant of a federated run (a client or silo). It has two kinds of processes:

- Its `node` runs the peer-to-peer protocol (`gossip`) over ZeroMQ (`transport`), along a `topology`. It never imports
  torch.
- Its training ranks (`group`) run the user's loop. The loop calls the codistiller (`codistill`), whose `strategies` learn
  from `teachers`, which are frozen copies of the neighbours' models.

Both handle *frames*, which are compressed checkpoints (`checkpoint`), read the core's keys of the site's configuration
file (`config`), and report events (`telemetry`). The core imports no feature. A feature extends the node with a
`node.service.Service`, and the ranks with a `strategies.base.Strategy`.
"""
