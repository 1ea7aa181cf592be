"""The page that visitors get while no code can serve them."""

# Caddy sends this page too, and would read text in braces as a placeholder.
MAINTENANCE_PAGE = """\
<!doctype html>
<html lang="en">
<meta name="viewport" content="width=device-width">
<title>Down for maintenance</title>
<body style="font-family: system-ui; max-width: 35em; margin: 4em auto; padding: 1em">
<h1>Down for maintenance</h1>
<p>This site is being updated, and your request was not processed. Please try again in a moment.</p>
</body>
</html>
"""
MAINTENANCE_HEADERS = {
    "Content-Type": "text/html; charset=utf-8",
    "Cache-Control": "no-store",
    "Retry-After": "30",
}
