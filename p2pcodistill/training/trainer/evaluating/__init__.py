"""The ranks' side of `node --evaluate`: they score a saved model on the site's data, and sum that with the others."""
