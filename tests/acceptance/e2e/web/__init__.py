"""The order service example under uvicorn, with cancelled requests and a killed worker."""
