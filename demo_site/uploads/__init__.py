"""A file store like Weed-FS: each upload is assigned an id and can be fetched from any node."""
