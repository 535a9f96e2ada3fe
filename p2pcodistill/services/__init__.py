"""The node's side of each feature, as a `core.node.service.Service`. `features` lists them in their order."""
