"""What is checked of a site's text before it starts."""

from __future__ import annotations

from p2pcodistill.tasks.language_model.site_text import describe_text, require_text_files

check_data = require_text_files
describe_data = describe_text
