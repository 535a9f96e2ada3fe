"""What `status` and `report` show of a study. Begin with `part`."""
