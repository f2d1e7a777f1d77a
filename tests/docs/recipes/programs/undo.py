"""The programs of ``test_undo.py``."""


def crash_after_the_call():
    import os

    import shop  # from the current folder

    def reserve(key, product):
        print(key, flush=True)
        os._exit(9)

    shop.warehouse.reserve = reserve
    with shop.app:
        shop.buy("teapot")
