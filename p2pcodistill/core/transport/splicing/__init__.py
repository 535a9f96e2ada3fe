"""End-to-end encrypted connections between two members, through a relay that cannot read them. Begin with `cells`."""
