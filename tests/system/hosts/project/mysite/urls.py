from django.contrib import admin
from django.urls import path
from notes import views

urlpatterns = [
    path("", views.home),
    path("admin/", admin.site.urls),
    path("about/", views.about),
    path("error/", views.error),
    path("uploads/", views.upload_list),
    path("uploads/<name>", views.upload_detail),
    path("visitor/", views.visitor),
    path("notes/", views.note_list),
    path("notes/<slug:key>/", views.note_detail),
    path("notes/<slug:key>/publish/", views.publish_note),
]
