"""An app whose rows refer to uploads."""
