"""A time series store, similar to InfluxDB or Sky, with batch uploads and aggregate queries."""
