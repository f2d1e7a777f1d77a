"""Calls a function in a new interpreter. ``tests.script.command_for`` builds the arguments.

Imports neither pytest nor the library, because many programs test what happens on import.
"""

import pickle
import pkgutil
import sys

if __name__ == "__main__":
    function = pkgutil.resolve_name(sys.argv[1])
    arguments = pickle.loads(bytes.fromhex(sys.argv[2]))
    function(*arguments)
