"""The root URL configuration for the demo site."""

from __future__ import annotations

from django.apps import apps
from django.conf import settings
from django.contrib import admin
from django.contrib.auth import views as auth_views
from django.urls import include, path
from django.views.generic import RedirectView

handler404 = "demo_site.booking.views.not_found"

urlpatterns = [
    path("", include("demo_site.booking.urls")),
    path("login/", auth_views.LoginView.as_view(), name="login"),
    path("logout/", auth_views.LogoutView.as_view(), name="logout"),
    path("admin/", admin.site.urls),
    # Browsers request favicon.ico for pages that don't specify an icon, such as the admin pages.
    path(
        "favicon.ico",
        RedirectView.as_view(url=f"/{settings.STATIC_URL.strip('/')}/booking/icon.svg"),
        name="favicon",
    ),
]
urlpatterns += [
    path("", include(f"{app}.urls"))
    for app in ("demo_site.discovery", "demo_site.measurements", "demo_site.uploads")
    if apps.is_installed(app)
]
