"""All that the ranks of one site say to each other, on top of `torch.distributed`. Begin with `ranks`."""
