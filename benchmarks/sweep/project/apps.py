"""The app's configuration."""

from django.apps import AppConfig


class SweepConfig(AppConfig):
    name = "benchmarks.sweep.project"
    label = "sweep"
