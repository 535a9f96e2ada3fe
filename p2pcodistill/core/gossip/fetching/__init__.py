"""Downloads other sites' compressed checkpoints (*frames*): chooses the frames, the chunks, and the peer for each. Begin
with `transfers`."""
