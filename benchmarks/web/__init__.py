"""The benchmark of the proxy and the web server."""
