# Runs ruff and mypy from .venv, at the versions in requirements/dev.lock and without network access.
# Run `make lint` once to install them.
repos:
  - repo: local
    hooks:
      - id: ruff-format
        name: ruff format
        language: system
        entry: .venv/bin/ruff format --force-exclude
        types_or: [python, pyi]
      - id: ruff
        name: ruff check
        language: system
        entry: .venv/bin/ruff check --force-exclude
        types_or: [python, pyi]
      - id: mypy
        name: mypy
        language: system
        entry: .venv/bin/mypy
        pass_filenames: false
        types_or: [python, pyi, toml]
