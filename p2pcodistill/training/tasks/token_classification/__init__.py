"""The task `token-classification`: fine-tunes a pretrained encoder to find entities in text."""
