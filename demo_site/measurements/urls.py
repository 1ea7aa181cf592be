"""URL configuration for the measurements example."""

from django.urls import path

from demo_site.measurements.views import BatchView, SeriesView

urlpatterns = [
    path("series/<name>", SeriesView.as_view()),
    path("series/<name>/<batch>", BatchView.as_view()),
]
