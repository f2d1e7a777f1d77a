"""A worker of the billing service that is killed in the middle of a backlog."""

import os
import signal

import sqlalchemy as sa


def run_until_killed(services, url, last_label):
    def kill(event):
        if event.label == last_label:
            os.kill(os.getpid(), signal.SIGKILL)

    services.billing(sa.create_engine(url), after_write=kill).run()
