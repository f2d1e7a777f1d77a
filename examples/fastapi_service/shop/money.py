"""An amount of money, as a value object."""

import re
from dataclasses import dataclass
from decimal import Decimal

from pragmatic_ddd import DomainError

MAX_AMOUNT = Decimal("9999999999.99")  # the most that ExactDecimalType(12, 2) can store


@dataclass(frozen=True)
class Money:
    amount: Decimal
    currency: str

    def __post_init__(self) -> None:
        if not self.amount.is_finite() or self.amount.is_signed() or self.amount > MAX_AMOUNT:
            raise DomainError(f"an amount must be from 0 to {MAX_AMOUNT}, got {self.amount}")
        rounded = round(self.amount, 2)
        if rounded != self.amount:
            raise DomainError(f"an amount must have at most 2 decimal places, got {self.amount}")
        if not re.fullmatch("[A-Z]{3}", self.currency):
            raise DomainError(f"a currency must be a code such as EUR, got {self.currency!r}")
        object.__setattr__(self, "amount", rounded)  # 12.5 is 12.50, also before it is stored

    def __add__(self, other: Money) -> Money:
        if other.currency != self.currency:
            raise DomainError(f"expected an amount in {self.currency}, got {other}")
        return Money(self.amount + other.amount, self.currency)

    def __str__(self) -> str:
        return f"{self.amount} {self.currency}"
