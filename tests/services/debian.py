"""Programs from Debian packages, installed without letting them start daemons of their own."""

import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from tests.services import program
from tests.services.error import ServiceError
from tests.services.folder import STATE, exclusive
from tests.services.process import run

_POLICY = Path("/usr/sbin/policy-rc.d")


def install(needs: Iterable[Mapping[str, str]]) -> None:
    """Install the packages of those programs that are missing.

    Args:
        needs: Package per program, once for each server.

    Raises:
        ServiceError: Installation failed, or needs root on Debian.
    """
    packages = _missing(needs)
    if not packages:
        return
    if not can_install():
        raise _programs_are_missing(packages)
    log = STATE / "apt.log"
    apt_get = ["apt-get", "--quiet", "--yes", "-o", "DPkg::Lock::Timeout=300"]
    silent = {"DEBIAN_FRONTEND": "noninteractive"}
    with exclusive(STATE), _no_daemons():
        run([*apt_get, "update"], log=log, environment=silent)
        run(
            [*apt_get, "install", "--no-install-recommends", *packages],
            log=log,
            environment=silent,
        )


def can_install() -> bool:
    """Return whether this process is root on Debian."""
    return os.geteuid() == 0 and program.find("apt-get") is not None


def unpack(package: str, folder: Path, *, log: Path) -> None:
    """Download a package, without its dependencies, and extract it into an empty folder.

    Raises:
        ServiceError: The download failed, or this system is not Debian.
    """
    download = ["apt-get", "--quiet", "download", package]
    try:
        run(download, log=log, cwd=folder)
    except ServiceError:
        if os.geteuid() != 0:
            raise
        with exclusive(STATE):  # the package lists are missing or out of date
            run(["apt-get", "--quiet", "update"], log=log)
        run(download, log=log, cwd=folder)
    (archive,) = folder.glob("*.deb")
    run(["dpkg", "-x", str(archive), str(folder)], log=log)
    archive.unlink()


def check(needs: Iterable[Mapping[str, str]]) -> None:
    """Check that the programs are installed.

    Raises:
        ServiceError: A program is missing. The message lists the packages to install.
    """
    packages = _missing(needs)
    if packages:
        raise _programs_are_missing(packages)


def _missing(needs: Iterable[Mapping[str, str]]) -> list[str]:
    return sorted(
        {package for need in needs for name, package in need.items() if program.find(name) is None}
    )


def _programs_are_missing(packages: Iterable[str]) -> ServiceError:
    return ServiceError(
        f"missing programs; on Debian, run as root: apt-get install {' '.join(packages)}"
    )


@contextmanager
def _no_daemons() -> Iterator[None]:
    """Forbid installed packages to start their daemons, unless there is a policy already."""
    if _POLICY.exists():
        yield
        return
    _POLICY.write_text("#!/bin/sh\nexit 101\n")
    _POLICY.chmod(0o755)
    try:
        yield
    finally:
        _POLICY.unlink()
