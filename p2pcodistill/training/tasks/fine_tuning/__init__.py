"""What the tasks that start from a pretrained model have in common."""
