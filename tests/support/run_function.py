"""Calls a function in a new interpreter. ``tests.support.script.command_for`` builds the arguments.

Imports neither pytest nor the library, because many programs test what happens on import.
"""

import pickle
import pkgutil
import sys

_frames = []


def _keep_first_frame(frame, _event, _argument) -> None:
    """Keep the function's variables alive until the exit, like those of a script.

    The library's exit handlers hold weak references, so they ignore a collected object.
    """
    sys.setprofile(None)
    _frames.append(frame)


if __name__ == "__main__":
    # Unbuffered, print() writes a line in pieces, and a line of the log could come in between.
    if sys.stdout.write_through:
        sys.stdout.reconfigure(write_through=False, line_buffering=True)
    function = pkgutil.resolve_name(sys.argv[1])
    arguments = pickle.loads(bytes.fromhex(sys.argv[2]))
    sys.setprofile(_keep_first_frame)
    function(*arguments)
