"""Cross-site evaluation: every member's kept model is tested at every site, and their mean is the consensus model."""
