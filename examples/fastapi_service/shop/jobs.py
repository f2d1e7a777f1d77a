"""The background jobs. Their fields are stored as JSON, so pass ids instead of personal data."""

from pragmatic_ddd import Job


class SendReceipt(Job, name="shop.send-receipt"):
    order_id: str


class ReportUnpaidOrders(Job, name="shop.report-unpaid-orders"):
    pass
