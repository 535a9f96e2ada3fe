"""The peer-to-peer protocol by which the nodes of different sites spread compressed checkpoints (*frames*). It turns
events into actions, and does no I/O. Begin with `messages` and `protocol`."""
