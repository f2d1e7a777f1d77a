"""A released module name resolves to the module that replaced it."""

import subprocess
import sys

import pytest


@pytest.mark.parametrize(
    "program",
    [
        pytest.param(
            "import pragmatic_ddd_sqlalchemy as adapter\n"
            "assert adapter.engine is adapter.connections.engine",
            id="attribute of the package",
        ),
        pytest.param(
            "from pragmatic_ddd_sqlalchemy.inbox_table import inbox_table as function\n"
            "from pragmatic_ddd_sqlalchemy import inbox_table\n"
            "assert inbox_table is function",
            id="function named like its old module",
        ),
        pytest.param(
            "import sys, pragmatic_ddd.testing.clock\n"
            "assert 'pytest' not in sys.modules\n"
            "import pragmatic_ddd.testing.wallets\n"
            "assert pragmatic_ddd.testing.wallets is pragmatic_ddd.testing.repository",
            id="loaded on first use",
        ),
        pytest.param(
            "import pickle\n"
            "loaded = pickle.loads(b'cpragmatic_ddd.errors.root\\nDomainError\\n.')\n"
            "from pragmatic_ddd import DomainError\n"
            "assert loaded is DomainError",
            id="pickle",
        ),
    ],
)
def test_an_old_module_name_works_in_a_new_process(program):
    result = subprocess.run(
        [sys.executable, "-W", "error", "-c", program], capture_output=True, text=True, check=False
    )

    assert (result.returncode, result.stderr) == (0, "")
