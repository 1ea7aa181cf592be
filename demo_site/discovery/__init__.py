"""Service discovery like SkyDNS: services register over HTTP, and clients look them up in DNS."""
