"""The app that stays in `default`."""
