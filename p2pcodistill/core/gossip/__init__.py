"""The protocol between nodes. It turns events into actions, and does no I/O. Begin with `messages` and `protocol`."""
