"""The task `language-model`: a causal language model, new or pretrained."""
