"""URL configuration for the service discovery example."""

from django.urls import path

from demo_site.discovery.views import RegistrationView

urlpatterns = [path("services/<service>/<name>", RegistrationView.as_view())]
