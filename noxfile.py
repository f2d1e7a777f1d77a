"""Tests the library with the oldest and newest allowed dependencies.

Each session runs all but the slow tests. `make test test-extended` covers the locked versions.
"""

import nox

PROJECT = nox.project.load_toml("pyproject.toml")
# The Makefile locks the same extras for .venv-grpc.
GRPC_EXTRAS = (
    "app,mysql,orjson,postgresql,punq,rocketmq-compression,rocketmq-grpc,sqlalchemy,testing"
)

nox.options.default_venv_backend = "venv"


@nox.session
def minimum(session: nox.Session) -> None:
    """Run the tests with the oldest packages that both the extras and the test groups accept."""
    session.install("--no-deps", "--require-hashes", "-r", "requirements/minimum.txt")
    session.install("--no-deps", "--no-build-isolation", "--editable", ".")
    session.run("pytest", *session.posargs)


@nox.session
def latest(session: nox.Session) -> None:
    """Run the tests with the newest packages."""
    requirements = nox.project.dependency_groups(PROJECT, "test", "frameworks")
    session.install(*requirements, "--editable", ".[all]")
    session.run("pytest", *session.posargs)


@nox.session
def latest_sqlalchemy_2_0(session: nox.Session) -> None:
    """Run the tests with the newest SQLAlchemy 2.0, whose private names the adapter also uses."""
    requirements = nox.project.dependency_groups(PROJECT, "test", "frameworks")
    session.install(*requirements, "SQLAlchemy<2.1", "--editable", ".[all]")
    session.run("pytest", *session.posargs)


@nox.session
def latest_grpc(session: nox.Session) -> None:
    """Run the RocketMQ gRPC tests, which need a separate environment."""
    requirements = nox.project.dependency_groups(PROJECT, "test")
    session.install(*requirements, "--editable", f".[{GRPC_EXTRAS}]")
    session.run("pytest", "tests/adapters/rocketmq_grpc", *session.posargs)
