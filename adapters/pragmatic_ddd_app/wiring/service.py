"""The defaults and the checks of ``Application.service``."""

from collections.abc import Iterable, Mapping
from typing import Any

import attrs

from pragmatic_ddd.application.inputs.arguments import check_type
from pragmatic_ddd.domain import DomainEvent, Job
from pragmatic_ddd.domain.events import redeclaration_problem
from pragmatic_ddd.domain.names import checked_name


@attrs.frozen
class ServiceIdentity:
    """What ``Application.service`` passes as ``group``, so the constructor needs no flag for it.

    Attributes:
        name: The service's name.
        given_group: The ``group`` argument, if there was one.
    """

    name: str
    given_group: str | None

    @property
    def group(self) -> str:
        """The group without a broker."""
        return self.name if self.given_group is None else self.given_group


def service_arguments(name: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the constructor's optional arguments for a service."""
    checked_name(name, "Application.service")
    group = options.get("group")
    if group is not None:
        check_type("group", group, str)
    defaults = {"durable": True, "strict": True, "prepare_sqlite": False, "source": f"/{name}"}
    return {**defaults, **options, "group": ServiceIdentity(name, group)}


def check_job_fields(events: Iterable[type[DomainEvent]]) -> None:
    """Raise ``TypeError`` for a job that keeps its data in a field that the library uses."""
    for job in events:
        if issubclass(job, Job) and (problem := redeclaration_problem(job, allows_key=False)):
            raise TypeError(f"job {problem}")
