"""The codec: it compresses snapshots into frames, and decodes them again. `../FORMAT.md` specifies the format."""
