"""The task `text-classification`: fine-tunes a pretrained model on labelled texts."""
