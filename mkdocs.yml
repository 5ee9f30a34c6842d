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
  - tests/docs/navigation_hook.py # kits, decisions, and what nobody placed below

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
      - Quick start: docs/tutorials/quickstart.md
      - Concepts: docs/explanation/concepts.md
      - On AWS, step by step: docs/tutorials/aws.md
      - Packages: docs/how-to/install.md
      - Supported systems: docs/reference/supported-systems.md
      - Terraform: docs/how-to/terraform.md
      - Coming from LifeKeeper: docs/how-to/migrate-from-lifekeeper.md
      - Coming from Pacemaker: docs/how-to/migrate-from-pacemaker.md
      - Compared with others: docs/explanation/comparison.md
  - Operate:
      - Install, watch, change: docs/how-to/change-configuration.md
      - Failures: docs/explanation/failures.md
      - Under systemd: docs/reference/systemd.md
      - The console: docs/how-to/console.md
      - The command line: docs/how-to/monitor.md
      - JSON and the API: docs/reference/api.md
      - Alarms, and what to do: docs/reference/alarms.md
      - Notices: docs/how-to/notifications.md
      - Metrics: docs/reference/metrics.md
      - Replicated data: docs/explanation/replication.md
      - Convert a filesystem: docs/how-to/convert-to-mirror.md
      - Backups: docs/how-to/back-up-data.md
      - Applications on several nodes: docs/how-to/pools.md
      - Kits: docs/how-to/choose-kits.md
      - Write a kit: docs/how-to/write-a-kit.md
  - Safety:
      - What is promised: docs/explanation/safety.md
      - The quorum and its arbiter: docs/explanation/quorum.md
      - Fencing: docs/explanation/fencing.md
      - Security: docs/explanation/security.md
      - Benchmarks: docs/reference/benchmarks.md
  - Kits: []
  - Terraform modules: []
  - Examples: []
  - Reference:
      - cluster.toml: docs/reference/toml.md
      - The kits' parameters: docs/reference/kits.md
      - Every verb of kage: docs/reference/cli.md
      - Events: docs/reference/events.md
      - Limits: docs/reference/limits.md
      - Versions: docs/reference/compatibility.md
      - A mirror's copies: docs/reference/copies.md
  - Project:
      - Architecture: docs/development/architecture.md
      - Protocol: docs/development/protocol.md
      - Simulation: docs/development/simulation.md
      - The lab: docs/development/lab.md
      - Releasing: docs/development/releasing.md
      - Contributing: CONTRIBUTING.md
      - Changelog: CHANGELOG.md
      - Reporting a vulnerability: SECURITY.md
  - Decisions: []
