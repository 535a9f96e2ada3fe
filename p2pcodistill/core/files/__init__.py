"""Files as all packages use them: text encodings, atomic writes, and the limit on open files."""
