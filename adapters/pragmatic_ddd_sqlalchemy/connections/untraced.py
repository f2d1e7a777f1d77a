"""Keeps the store's background statements out of OpenTelemetry traces.

Database instrumentation would start a new trace for every poll. It is independent of this library's
own tracing, so this applies whenever the process has imported OpenTelemetry, and never imports it.
"""

import contextlib
import sys
from collections.abc import Iterator
from typing import Any

from pragmatic_ddd.ports.outbox import current_store_call

# Checked by opentelemetry.instrumentation.utils.is_instrumentation_enabled().
_SUPPRESS_KEY = "suppress_instrumentation"
# A ratio-based sampler selects low ids.
_UNSAMPLED_TRACE_ID = 2**128 - 1


@contextlib.contextmanager
def untraced() -> Iterator[None]:
    """Record no spans in the block, unless the application calls it within a trace of its own."""
    context: Any = sys.modules.get("opentelemetry.context")
    trace: Any = sys.modules.get("opentelemetry.trace")
    token = None
    if context is not None and trace is not None:
        # Tracing must never fail a call. Another thread may still be importing the modules.
        with contextlib.suppress(Exception):
            is_in_trace = trace.get_current_span().get_span_context().is_valid
            if not is_in_trace or current_store_call.get() is not None:
                # Instrumentation that ignores the key still follows a parent that is not sampled.
                parent = trace.SpanContext(_UNSAMPLED_TRACE_ID, span_id=1, is_remote=False)
                unsampled = trace.set_span_in_context(trace.NonRecordingSpan(parent))
                token = context.attach(
                    context.set_value(_SUPPRESS_KEY, value=True, context=unsampled)
                )
    try:
        yield
    finally:
        if token is not None:
            context.detach(token)
