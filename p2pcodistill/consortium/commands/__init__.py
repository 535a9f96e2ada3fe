"""The commands that set up a run and change its members. `arguments` lists them."""
