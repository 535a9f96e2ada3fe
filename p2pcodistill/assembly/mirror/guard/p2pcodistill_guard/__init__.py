"""What a mirrored script may read and write. Begin with `writes`.

A script's process imports this folder by its own name, before the script begins. So its modules import only each other,
by relative names, and the standard library.
"""
