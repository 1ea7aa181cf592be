"""A time series store like InfluxDB or Sky that accepts batches and reports counts and means."""
