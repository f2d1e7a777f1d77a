"""A shipping service that prepares exactly one shipment for each paid order."""
