"""Reports ``DELAYED`` subscribers that an event manager may call before their delay has passed."""

from collections.abc import Iterable, Mapping, Sequence

import attrs

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports.subscribers import Delivery, Subscriber

_misuse = MisuseLog(__name__)


@attrs.frozen
class DelayLimitation:
    """Why an event manager does not guarantee a delay. It exposes this as ``delay_limitation``.

    Attributes:
        effect: What happens to a subscriber, as in ``runs immediately, because ...``.
        fix: How to get a reliable delay.
        setting: The key of the delay setting that the event manager reads, if it has one.
    """

    effect: str
    fix: str
    setting: str | None = None

    @classmethod
    def unset(cls, key: str) -> DelayLimitation:
        """Return the limitation of an event manager whose delay setting is zero."""
        return cls(f"runs immediately, because {key} is not set or is 0", f"set {key}", key)

    def problems(self, codes: Iterable[str]) -> list[str]:
        """Describe the effect on each of these delayed subscribers."""
        return [f"DELAYED subscriber {code!r} {self.effect}" for code in dict.fromkeys(codes)]

    def warn(self, subscribers: Mapping[str, Sequence[Subscriber]]) -> None:
        """Log a warning for each delayed subscriber among those of all event types."""
        for problem in self.problems(_delayed_codes(subscribers)):
            _misuse.always("unreliable-delay").warn("%s: %s", problem, self.fix)

    def reject(self, subscribers: Mapping[str, Sequence[Subscriber]]) -> None:
        """Raise ``ConfigurationError`` if one of these subscribers is delayed."""
        if problems := self.problems(_delayed_codes(subscribers)):
            fix = f"{self.fix}, or register it without a delay"
            raise ConfigurationError([f"{problem}: {fix}" for problem in problems])


def _delayed_codes(subscribers: Mapping[str, Sequence[Subscriber]]) -> list[str]:
    return [
        subscriber.code
        for of_event in subscribers.values()
        for subscriber in of_event
        if subscriber.delivery is Delivery.DELAYED
    ]
