"""A unit of work that exposes the order repository."""

from abc import abstractmethod
from typing import Protocol

from examples.order_service.domain import IOrderRepository
from pragmatic_ddd import IUnitOfWork


class IOrderUnitOfWork(IUnitOfWork, Protocol):
    """A transaction with access to the order repository."""

    @property
    @abstractmethod
    def orders(self) -> IOrderRepository: ...


class IUnitsOfWork(Protocol):
    """Begins a unit of work."""

    @abstractmethod
    def __call__(self) -> IOrderUnitOfWork: ...
