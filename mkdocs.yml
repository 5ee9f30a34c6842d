# The documentation as a site: `make docs` writes build/docs/site. The pages are those of the repository, which
# tests/docs/site.py lays out as they lie there, so that their links are right in both places.
site_name: Kagemusha
site_description: High availability on AWS for stateful services
docs_dir: !ENV [KAGE_DOCS_SOURCE, build/docs/source] # another one in its test
site_dir: build/docs/site
use_directory_urls: false # readable from disk as well, but for the search, which needs a server
strict: true

theme:
  name: material
  font: false # nothing is fetched from elsewhere
  icon:
    logo: material/shield-sync-outline
  features:
    - navigation.sections
    - navigation.top
    - content.code.copy
    - search.suggest
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle: { icon: material/weather-night, name: Dark }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle: { icon: material/weather-sunny, name: Light }

plugins:
  - search:
      lang: [en, ja]
hooks:
  - tests/docs/places.py # kits, decisions, and what nobody placed below

markdown_extensions:
  - tables
  - sane_lists
  - pymdownx.superfences
  - pymdownx.highlight
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } } # as GitHub does

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

nav:
  - Why: README.md
  - 日本語: README.ja.md
  - Start:
      - Quick start: docs/quickstart.md
      - Concepts: docs/concepts.md
      - On AWS, step by step: docs/aws.md
      - Packages: docs/packages.md
      - Supported systems: docs/systems.md
      - Terraform: docs/terraform.md
      - Coming from LifeKeeper: docs/lifekeeper.md
      - Coming from Pacemaker: docs/pacemaker.md
      - Compared with others: docs/comparison.md
  - Operate:
      - Install, watch, change: docs/operating.md
      - Failures: docs/failures.md
      - Under systemd: docs/systemd.md
      - The console: docs/console.md
      - The command line: docs/cli.md
      - JSON and the API: docs/api.md
      - Alarms, and what to do: docs/alarms.md
      - Notices: docs/notices.md
      - Metrics: docs/metrics.md
      - Replicated data: docs/mirror.md
      - Convert a filesystem: docs/mirror-convert.md
      - Backups: docs/backups.md
      - Applications on several nodes: docs/pools.md
      - Kits: docs/kits.md
      - Write a kit: docs/writing-kits.md
  - Safety:
      - What is promised: docs/safety.md
      - The quorum and its arbiter: docs/arbiters.md
      - Fencing: docs/fencing.md
      - Security: docs/SECURITY.md
      - Benchmarks: docs/benchmarks.md
  - Kits: []
  - Terraform modules: []
  - Examples: []
  - Reference:
      - cluster.toml: docs/reference/toml.md
      - The kits' parameters: docs/reference/kits.md
      - Every verb of kage: docs/reference/cli.md
      - Events: docs/reference/events.md
      - Limits: docs/limits.md
      - Versions: docs/versions.md
      - A mirror's copies: docs/reference/copies.md
  - Project:
      - Architecture: docs/architecture.md
      - Protocol: docs/protocol.md
      - Simulation: docs/simulation.md
      - The lab: docs/lab.md
      - Releasing: docs/releasing.md
      - Contributing: CONTRIBUTING.md
      - Changelog: CHANGELOG.md
      - Reporting a vulnerability: SECURITY.md
  - Decisions: []
