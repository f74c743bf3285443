site_name: rolecall
site_description: An asyncio actor framework for distributed machine learning
strict: true
hooks: [docs/generate_reference.py]
exclude_docs: |
  *.py
  __pycache__/
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false # the site makes no outside requests
  features: [content.code.copy, navigation.footer, navigation.tabs, search.highlight, toc.follow]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - tables
  - toc: {permalink: true}

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            docstring_options: {warnings: false} # docstrings group parameters, and describe those of `**options`
            filters: ["!^_"]
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_root_full_path: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false

nav:
  - Start:
      - README.md
      - start/install.md
      - start/quickstart.md
      - start/concepts.md
  - Tutorial:
      - tutorial/your-model.md
      - tutorial/change-fedavg.md
      - tutorial/write-a-peer.md
      - tutorial/asynchronous-server.md
      - tutorial/compare-and-plot.md
      - tutorial/deploy.md
  - Experiments:
      - experiments/pytorch.md
      - experiments/lightning.md
      - experiments/keras.md
      - experiments/jax.md
      - experiments/scikit-learn.md
      - experiments/models.md
      - experiments/data.md
      - experiments/tables.md
      - experiments/non-iid.md
      - experiments/options.md
      - experiments/metrics.md
      - experiments/main-metric.md
      - experiments/checkpoints.md
      - experiments/simulation.md
      - experiments/devices-and-networks.md
      - experiments/comparing.md
      - experiments/sweeps.md
      - experiments/dashboard.md
      - experiments/traces.md
      - experiments/tracking.md
      - experiments/large-runs.md
      - experiments/cpus.md
      - experiments/gpus.md
  - Algorithms:
      - algorithms/README.md
      - algorithms/federated.md
      - algorithms/moon-feddyn.md
      - algorithms/personalization.md
      - algorithms/hierarchical.md
      - algorithms/asynchronous-federated.md
      - algorithms/parameter-servers.md
      - algorithms/hermes.md
      - algorithms/peers.md
      - algorithms/periodic-averaging.md
      - algorithms/allreduce.md
      - algorithms/changing-groups.md
      - algorithms/compression.md
      - algorithms/privacy.md
      - algorithms/privacy-accounting.md
      - algorithms/secure-aggregation.md
      - algorithms/threat-model.md
      - algorithms/failures.md
      - algorithms/rounds.md
      - algorithms/building-blocks.md
      - algorithms/reproductions.md
  - Deployment:
      - deployment/nodes.md
      - deployment/sites.md
      - deployment/membership.md
      - deployment/code.md
      - deployment/operating.md
      - deployment/containers.md
      - deployment/kubernetes.md
      - deployment/slurm.md
      - deployment/failures.md
      - deployment/offloading.md
      - deployment/managing.md
      - deployment/security.md
  - Coming from:
      - coming-from/flower.md
      - coming-from/roleml.md
      - coming-from/decentralizepy.md
  - Reference: # docs/generate_reference.py adds the commands and the API
      - reference/builders.md
      - reference/roles.md
      - reference/application-file.md
      - reference/metrics.md
      - reference/torch-model.md
      - reference/snapshots.md
      - reference/recovery.md
      - reference/defaults.md
      - reference/errors.md
      - reference/stability.md
      - reference/upgrading.md
  - Internals:
      - internals/architecture.md
      - internals/contract.md
      - internals/links.md
      - internals/wire-format.md
      - internals/performance.md
      - internals/pods.md
