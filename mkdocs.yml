# The manual as a web site: `make site` writes it to build/site.
site_name: p2pcodistill
site_description: Peer-to-peer codistillation and federated learning for PyTorch and Hugging Face
site_dir: build/site
hooks: [tools/site_hooks.py]

theme:
  name: material
  font: false # the site loads nothing from elsewhere
  features: [content.code.copy, navigation.sections, search.highlight]
extra_css: [site.css]
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [.]
          options:
            allow_inspection: false # the source is parsed: importing it would take torch, transformers and Lightning
            docstring_section_style: list
            docstring_options: {warn_missing_types: false, returns_multiple_items: false, returns_named_value: false}
            heading_level: 3
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_bases: false
            show_root_heading: true
            show_source: false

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

nav:
  - Home: index.md
  - Before you begin:
      - explanations/choosing.md
      - how-to/simulating.md
      - tutorials/baselines.md
      - how-to/from-flower.md
      - how-to/sizing.md
  - Your own script:
      - how-to/training-loop.md
      - tutorials/study.md
      - how-to/trainers.md
      - how-to/callbacks.md
      - how-to/other-models.md
      - how-to/large-models.md
      - how-to/testing.md
  - Pre-training:
      - tutorials/pretraining.md
      - how-to/language-models.md
      - how-to/pretraining-scripts.md
      - how-to/jobs.md
      - explanations/global-model.md
  - Codistillation:
      - tutorials/codistillation.md
      - explanations/codistillation.md
      - how-to/shared-examples.md
      - explanations/frames.md
  - Tables and texts:
      - tutorials/consortium.md
      - how-to/tasks.md
      - how-to/tables.md
      - how-to/fine-tuning.md
      - how-to/global-model.md
      - how-to/sums.md
      - how-to/evaluate-and-predict.md
      - how-to/notebooks.md
  - Real sites:
      - how-to/deploying.md
      - how-to/manage-members.md
      - how-to/firewalls.md
      - how-to/watch-the-federation.md
      - how-to/troubleshooting.md
      - how-to/updating.md
  - Data protection:
      - explanations/what-leaves-a-site.md
      - explanations/security.md
      - how-to/differential-privacy.md
  - Experiment and extend:
      - explanations/architecture.md
      - how-to/add-a-strategy.md
      - how-to/add-a-task.md
  - Reference:
      - reference/glossary.md
      - reference/configuration.md
      - reference/commands.md
      - reference/python.md
      - reference/scripts.md
      - reference/data-files.md
      - reference/graph-files.md
      - reference/thresholds.md
      - reference/promises.md
      - reference/exchange.md
      - reference/verdict.md
      - reference/monitoring.md
      - reference/run-folder.md
      - reference/scenarios.md
      - reference/protocol.md
      - reference/limits.md
