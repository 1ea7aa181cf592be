"""URL configuration for the file store."""

from django.urls import path

from demo_site.uploads.views import FileView, UploadView

urlpatterns = [path("files/", UploadView.as_view()), path("files/<file_id>", FileView.as_view())]
