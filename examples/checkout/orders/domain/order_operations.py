"""Business operations on an order. Each event records the operation that caused it."""

from pragmatic_ddd.domain import EntityOperation, OperationRegistry


class OrderOperations(OperationRegistry):
    PLACE = EntityOperation("shop.order.place", "place an order")
    ADD_LINE = EntityOperation("shop.order.add-line", "add a line to an order")
    SUBMIT = EntityOperation("shop.order.submit", "submit an order for checkout")
    ABORT = EntityOperation("shop.order.abort", "cancel an order whose checkout has failed")
    SHIP = EntityOperation("shop.order.ship", "ship an order")
    CANCEL = EntityOperation("shop.order.cancel", "cancel an order")
    CLOSE_ACCOUNT = EntityOperation("shop.order.close-account", "close the customer's account")
