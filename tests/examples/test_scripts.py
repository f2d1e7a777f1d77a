"""The example scripts exit successfully and print the expected output."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

_ROOT = Path(__file__).parent.parent.parent


def test_quickstart_runs_outside_the_repository(tmp_path: Path) -> None:
    quickstart = shutil.copy(_ROOT / "examples" / "quickstart.py", tmp_path)

    printed = _run(str(quickstart), folder=tmp_path)

    heard, *rows = printed.splitlines()
    assert heard.startswith("warehouse: OrderPaid(aggregate_id='order-1'")
    assert [row.split() for row in rows] == [
        ["shop.order.placed", "SENT"],
        ["shop.order.paid", "SENT"],
    ]


def test_quickstart_is_self_contained(tmp_path: Path) -> None:
    source = (_ROOT / "examples" / "quickstart.py").read_text()

    assert "examples" not in source
    assert 'pip install ".[app]"' in source


def test_demo_output_fits_on_one_screen(tmp_path: Path) -> None:
    printed = _run("-m", "examples.demo", folder=_ROOT)

    assert len(printed.splitlines()) <= 60
    for text in ("order shipped", "overdue", "payment refunded", "dead letter", "paid out once"):
        assert text in printed


def _run(*arguments: str, folder: Path) -> str:
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    done = subprocess.run(
        [sys.executable, "-W", "error", *arguments],
        cwd=folder,
        env=environment,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stderr == ""
    return done.stdout
