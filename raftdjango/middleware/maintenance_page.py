"""The page that visitors get during an update, a repair or an outage."""

# Caddy sends this page too, and would read text in braces as a placeholder.
MAINTENANCE_PAGE = """\
<!doctype html>
<html lang="en">
<meta name="viewport" content="width=device-width">
<title>Temporarily unavailable</title>
<body style="font-family: system-ui; max-width: 35em; margin: 4em auto; padding: 1em">
<h1>Temporarily unavailable</h1>
<p>This site cannot complete your request at the moment. Please try again in a few minutes.</p>
</body>
</html>
"""
MAINTENANCE_HEADERS = {
    "Content-Type": "text/html; charset=utf-8",
    "Cache-Control": "no-store",
    "Retry-After": "30",
}
