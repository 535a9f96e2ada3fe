"""What a site can train without a script, with a folder for each task. `base` says what a task provides."""
