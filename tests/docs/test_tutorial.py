"""The tutorial's shop and billing service, which are on different pages, work together."""

import re
import uuid
from pathlib import Path

import pytest

from tests.support import servers
from tests.support.page import python_blocks
from tests.support.script import run_program

_TUTORIAL = Path(__file__).parents[2] / "docs/tutorial"


@pytest.mark.service("rocketmq")
@pytest.mark.timeout(240)
def test_both_services_handle_a_paid_order(tmp_path: Path) -> None:
    page = _TUTORIAL / "second-service.md"
    (broker_arguments,) = re.findall(r"```text\n(.*?)```", page.read_text(), re.DOTALL)
    shop = python_blocks(_TUTORIAL / "timeout-and-test.md")[0].source
    sources = {
        "shop_without_broker.py": shop,
        "shop.py": shop.replace("routers=[router],\n", f"routers=[router],\n{broker_arguments}"),
        "billing.py": python_blocks(page)[0].source,
    }
    prefix = f"tutorial-{uuid.uuid4().hex}-"
    for name, source in sources.items():
        connected = source.replace("127.0.0.1:9876", servers.rocketmq_name_server())
        # The name of a service is its consumer group, which must be unique on a shared broker.
        renamed = re.sub(r'"(shop|billing|tutorial-\w+)"', rf'"{prefix}\1"', connected)
        (tmp_path / name).write_text(renamed)
    before = run_program("tests.docs.programs.tutorial:leave_an_order_waiting", cwd=tmp_path)
    assert (before.returncode, before.stderr) == (0, "")

    command = "pragmatic-ddd move-outbox --app shop:app"
    assert f"$ {command}\n" in page.read_text()
    moved = run_program("tests.docs.programs.tutorial:confirm", command, cwd=tmp_path)
    assert moved.returncode == 0, moved.stdout + moved.stderr

    done = run_program(
        "tests.docs.programs.tutorial:pay_an_order", cwd=tmp_path, timeout_seconds=150
    )

    assert done.returncode == 0, done.stdout + done.stderr
    assert "packing order-4 from shelf A1" in done.stdout
    assert "packing order-5 from shelf B2" in done.stdout
    assert "invoice for order-5: one kettle" in done.stdout
