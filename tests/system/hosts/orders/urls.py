from django.urls import path

from . import views

urlpatterns = [
    path("", views.home),
    path("about/", views.about),
    path("heartbeats/", views.heartbeat_list),
    path("orders/", views.order_list),
    path("orders/<slug:key>/", views.order_detail),
    path("uploads/", views.upload_list),
]
