"""Installs servers that Debian lacks from conda-forge, with micromamba."""

from pathlib import Path

from tests.services.process import run


def install(package: str, prefix: Path, *, log: Path) -> None:
    """Create an environment at ``prefix`` that holds ``package``, given as ``name=version``."""
    source = ["--override-channels", "--channel=conda-forge", package]
    run(["micromamba", "create", "--yes", f"--prefix={prefix}", *source], log=log)
