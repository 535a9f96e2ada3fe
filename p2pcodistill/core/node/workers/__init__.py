"""A site's training ranks (*workers*) from the node's side: launching or attaching them, supervising them, and the
messages to and from rank 0."""
