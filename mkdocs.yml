# The documentation: `make docs` serves it, `make site` writes it into site/. Zensical and MkDocs read this file.
site_name: consensus-opt
site_description: Train a PyTorch model on many nodes over an ordinary network, with consensus control
strict: true

nav:
  - Home: index.md
  - ResNet-50 and ViT: recipes.md
  - Methods:
      - Let the job choose: methods/auto.md
      - Choose by hand: choosing.md
      - Quantized gradients: methods/quantized.md
      - Low-rank gradients: methods/low_rank.md
      - Controlled streaming: methods/streaming.md
      - Low bandwidth and high latency: methods/far_links.md
      - Consensus control and gossip: methods/gossip.md
      - DPPF: methods/dppf.md
      - Local SGD, DiLoCo and SlowMo: methods/local_sgd.md
  - Frameworks:
      - Unedited applications: guides/run.md
      - Your training loop: training-loop.md
      - Horovod: guides/horovod.md
      - DeepSpeed: guides/deepspeed.md
      - Hugging Face: guides/huggingface.md
      - Lightning: guides/lightning.md
  - Train:
      - Checkpoints and evaluation: checkpoints.md
      - Clusters, Slurm and mpirun: clusters.md
      - Nodes on different sites: sites.md
      - Large models and GPUs: large-models.md
      - What a method costs on a GPU: gpu.md
      - Spot machines: spot.md
      - Elastic jobs and stragglers: elastic.md
      - Watch a run: watching.md
      - Troubleshooting: troubleshooting.md
  - Results: results.md
  - Reference:
      - Optimizer, checkpoints and tools: reference/optimizer.md
      - Methods and topologies: reference/methods.md
      - Frameworks and backends: reference/integrations.md
      - Design: design.md

extra:
  generator: false

theme:
  name: material
  font: false # nothing is loaded from other hosts
  features: [content.code.copy, navigation.sections, navigation.top, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      toggle: {icon: material/weather-night, name: Dark}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: material/weather-sunny, name: Light}

markdown_extensions:
  - admonition
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true}

plugins:
  - search

validation:
  links: {anchors: warn, absolute_links: warn, unrecognized_links: warn}
