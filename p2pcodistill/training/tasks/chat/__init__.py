"""The task `chat`: supervised fine-tuning of a causal language model on the answers in chats."""
