"""All communication among the ranks of one site, on top of `torch.distributed`. Begin with `ranks`."""
