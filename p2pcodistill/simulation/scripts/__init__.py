"""What real nodes need to run a user's script in a simulation, and whether its runs compare. Begin with `job`."""
