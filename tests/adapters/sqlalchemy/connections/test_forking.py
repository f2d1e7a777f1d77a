"""The fork gate never blocks unnecessarily. See test_forking_processes for when it must."""

from pathlib import Path

import pytest

from tests.script import needs_fork, run_script

pytestmark = needs_fork

_SETUP = """
    import os, sys, threading
    import sqlalchemy as sa
    from pragmatic_ddd_sqlalchemy import create_sqlite_engine
    from pragmatic_ddd_sqlalchemy.connections import forking
    from tests.forked import exit_codes, in_child

    forking._MAX_WAIT_SECONDS = 0.5  # then it warns
    in_use = create_sqlite_engine(os.environ["FOLDER"] + "/in_use.db")
    connecting = sa.create_engine(
        f"sqlite:///{os.environ['FOLDER']}/connecting.db", pool_size=1, max_overflow=0
    )
    forking.fork_gate().hold_while_connecting(connecting)

    def in_a_thread(work):
        results = []
        thread = threading.Thread(target=lambda: results.append(work()), daemon=True)
        thread.start()
        thread.join(10)
        assert results, "the thread is held up"
        return results[0]

    def fork():
        assert exit_codes([in_child(lambda: None)]) == [0]
"""

_STORIES = {
    "a thread waits for the connection that the forking one has": """
        is_waiting = threading.Event()

        def notice(frame, *_):
            if frame.f_code.co_name == "wait":
                is_waiting.set()

        def queue():
            sys.settrace(notice)
            connecting.connect().close()

        with connecting.connect():
            threading.Thread(target=queue).start()
            assert is_waiting.wait(10)
            fork()
    """,
    "a connection is given back by another thread than took it": """
        in_a_thread(in_use.connect).close()
        with in_use.connect():
            fork()
    """,
    "a connection has left its pool": """
        def detach():
            with in_use.connect() as connection:
                connection.detach()

        in_a_thread(detach)
        fork()
    """,
    "a signal handler waits for a thread that connects, at each line of the gate": """
        def handler(frame, *_):
            if frame.f_code.co_filename == forking.__file__:
                in_a_thread(lambda: in_use.connect().close())
                return handler

        sys.settrace(handler)
        connecting.connect().close()
        in_use.connect().close()
        sys.settrace(None)
    """,
    "Ctrl-C comes while a connection is made": """
        def interrupt(*_):
            raise KeyboardInterrupt

        sa.event.listen(connecting, "do_connect", interrupt)
        try:
            connecting.connect()
        except KeyboardInterrupt:
            in_a_thread(fork)
    """,
}


@pytest.mark.parametrize("story", _STORIES.values(), ids=_STORIES)
def test_forking_does_not_block(story: str, tmp_path: Path) -> None:
    done = run_script(_SETUP, story, timeout_seconds=60, variables={"FOLDER": str(tmp_path)})

    assert (done.returncode, done.stderr) == (0, "")


def test_a_fork_waits_for_a_connection_on_its_way_back_into_the_pool(tmp_path: Path) -> None:
    story = """
        sa.event.listen(in_use, "checkin", lambda *_: in_a_thread(fork))
        in_use.connect().close()
    """

    done = run_script(_SETUP, story, timeout_seconds=60, variables={"FOLDER": str(tmp_path)})

    assert done.returncode == 0
    assert "SQLite connection is in use" in done.stderr
