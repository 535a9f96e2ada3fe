"""The checkpoint codec: it compresses snapshots of a model into *frames*, and decodes them again. As in video, a keyframe
is complete, and a delta frame holds a quantised difference. `../FORMAT.md` specifies the format."""
