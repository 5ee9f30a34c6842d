"""The check that the packages of the extra `mock` are installed."""

from importlib import metadata

from agent.mock.errors import MockError

MOTO_VERSION = "5.2.7"  # `server` patches moto's internals, so pyproject.toml pins this version.
REMEDY = (
    "in the source directory, run `pip install '.[mock]'`. The .deb and the RPM do not include moto, so "
    "install the release's wheel beside them: `python3.15 -m venv ~/kage-mock && ~/kage-mock/bin/pip install "
    '"$(ls kagemusha-*.whl)[mock]"`, and run ~/kage-mock/bin/kage. '
    "If Python 3.15 is missing, `uv python install 3.15` provides it"
)


def require_extra() -> None:
    """Raise `MockError` unless the mock's dependencies are installed, with moto in the pinned version."""
    for package in ("moto", "flask", "flask-cors"):
        try:
            version = metadata.version(package)
        except metadata.PackageNotFoundError:
            problem = f"the mock of AWS needs the extra `mock`, but {package} is not installed"
            raise MockError(problem, REMEDY) from None
        if package == "moto" and version != MOTO_VERSION:
            raise MockError(f"the mock of AWS needs moto {MOTO_VERSION}, but {version} is installed", REMEDY)
