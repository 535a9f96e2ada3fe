"""What does it survive? Faults, slow links, and members that leave or lie."""
