"""What does it cost in time and memory? `large_models/` asks that for about 100 million weights and more."""
