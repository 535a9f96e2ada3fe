"""The report as one HTML page, and its pictures. Begin with `document`."""
