"""The task `images`: image classification."""
