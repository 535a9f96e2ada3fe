"""What a site does by itself with a global model: its own model, the lone baseline, and the recommendation."""
