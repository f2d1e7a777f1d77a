"""MariaDB of any Debian release, unpacked with its libraries: conda-forge has no MariaDB."""

import shlex
import subprocess
from collections.abc import Sequence
from pathlib import Path

from tests.services.error import ServiceError
from tests.services.process import run


def unpack_mariadb(release: str, root: Path, *, log: Path) -> None:
    """Put that release's ``mariadbd`` and ``mariadb-install-db`` into ``root / "bin"``.

    Raises:
        ServiceError: The download failed, or this system is not Debian.
    """
    _unpack(release, ["mariadb-server-core", "mariadb-client-core"], root, log)
    base = root / "usr"
    loader = next(root.glob("**/*-linux-gnu/ld-linux*"))
    libraries = ":".join(map(str, root.glob("**/lib/*-linux-gnu")))
    # The programs may need a newer C library than this system has.
    for executable in (base / "sbin" / "mariadbd", base / "bin" / "my_print_defaults"):
        original = executable.rename(executable.with_suffix(".original"))
        _write_script(executable, [loader, "--library-path", libraries, original])
    scripts = root / "bin"
    scripts.mkdir(exist_ok=True)
    _write_script(scripts / "mariadbd", [base / "sbin" / "mariadbd"], [f"--basedir={base}"])
    # Without --force, the installer needs a program of another package to look up the host name.
    installer = base / "bin" / "mariadb-install-db"
    _write_script(scripts / installer.name, [installer], [f"--basedir={base}", "--force"])


def _unpack(release: str, packages: Sequence[str], root: Path, log: Path) -> None:
    state = root / "apt"
    (state / "lists" / "partial").mkdir(parents=True)
    (state / "status").touch()  # nothing counts as installed, so apt also fetches the C library
    (state / "sources.list").write_text(f"deb {_mirror()} {release} main\n")
    apt_get = [
        "apt-get",
        "--quiet",
        "--yes",
        f"--option=Dir::Etc::SourceList={state / 'sources.list'}",
        "--option=Dir::Etc::SourceParts=-",
        f"--option=Dir::State={state}",
        f"--option=Dir::State::status={state / 'status'}",
        f"--option=Dir::Cache={state}",
    ]
    run([*apt_get, "update"], log=log)
    run([*apt_get, "install", "--download-only", "--no-install-recommends", *packages], log=log)
    for archive in (state / "archives").glob("*.deb"):
        run(["dpkg", "-x", str(archive), str(root)], log=log)


def _write_script(path: Path, command: Sequence[Path | str], options: Sequence[str] = ()) -> None:
    """The options come last, because MariaDB accepts ``--no-defaults`` only as the first."""
    words = shlex.join(map(str, command))
    path.write_text(f'#!/bin/sh\nexec {words} "$@" {shlex.join(options)}\n')
    path.chmod(0o755)


def _mirror() -> str:
    listing = subprocess.getoutput("apt-get indextargets --format='$(REPO_URI)' 'Label: Debian'")
    mirrors = [line for line in listing.splitlines() if "://" in line]
    if not mirrors:
        raise ServiceError("apt knows no Debian mirror; on Debian, run as root: apt-get update")
    return mirrors[0]
