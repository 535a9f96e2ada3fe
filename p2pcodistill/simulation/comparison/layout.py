"""What a comparison takes of its file, and what it keeps in its folder. Importing this does not load torch."""

TABLES = ("task", "training", "codistillation", "frames", "sums", "global_model")
"""What it takes of a site's file."""
OF_A_SCENARIO = ("arms", "search")
"""What the file may have besides."""
RESULTS_FILE = "comparison.json"
ROWS = ("train", "validation", "test", "validation.jsonl", "test.jsonl")
"""The files and folders that hold the dealt rows."""
ALL_SITES = "all sites"
