"""The nox sessions run rarely, so a package that they lack would go unnoticed."""

import re

from tests.support.script import ROOT


def test_the_grpc_session_installs_the_extras_of_the_locked_environment():
    makefile = (ROOT / "Makefile").read_text()
    noxfile = (ROOT / "noxfile.py").read_text()

    (locked,) = re.findall(r"GRPC_EXTRAS = \$\(addprefix --extra ,(.+)\)", makefile)
    (installed,) = re.findall(r'GRPC_EXTRAS = \(?\s*"(.+)"', noxfile)

    assert installed.split(",") == locked.split()
