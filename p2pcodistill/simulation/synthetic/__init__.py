"""Sites that train nothing and only publish, for studies of large topologies. Begin with `run`."""
