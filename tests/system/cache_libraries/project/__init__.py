"""A site that uses the cache through popular libraries. It also runs on earlier releases."""
