# The manual as a web site: `make site` writes it to build/site.
site_name: p2pcodistill
site_description: Federated learning without a server
site_dir: build/site
hooks: [tools/site_hooks.py]

theme:
  name: material
  font: false # the site loads nothing from elsewhere
  features: [content.code.copy, navigation.sections, search.highlight]
plugins: [search]

markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      # The anchors that GitHub makes, so that a link works in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify {kwds: {case: lower}}

validation:
  absolute_links: warn
  anchors: warn
  unrecognized_links: warn
