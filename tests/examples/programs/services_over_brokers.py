"""Runs a service of the example without the command line."""

from examples.checkout.composition_root import create_app


def serve():
    create_app().run()
