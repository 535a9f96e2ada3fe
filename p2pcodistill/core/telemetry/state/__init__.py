"""What a site's events say of it. Begin with `site`."""
