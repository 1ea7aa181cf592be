"""An app that has only migrations, for the case that times `migrate`."""
