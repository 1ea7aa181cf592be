"""The URLconf of the raftnode's HTTP server. Do not include it in a project's URLconf."""

from __future__ import annotations

from django.urls import path

from raftdjango.node.link.calls import CALLS
from raftdjango.ops.api import views

urlpatterns = [
    path("raft/v1/health/live", views.LiveView.as_view(), name="live"),
    path("raft/v1/health/ready", views.ReadyView.as_view(), name="ready"),
    path("raft/v1/health/reads", views.ReadsView.as_view(), name="reads"),
    path("raft/v1/metrics", views.MetricsView.as_view(), name="metrics"),
    path("raft/v1/<str:group>/messages/<str:lane>", views.StreamView.as_view(), name="stream"),
    path("raft/v1/<str:group>/entries", views.EntriesView.as_view(), name="entries"),
    path("raft/v1/<str:group>/status", views.StatusView.as_view(), name="status"),
    *(
        path(f"raft/v1/<str:group>/{route}", views.CallView.as_view(), {"route": route}, name=route)
        for route in dict.fromkeys(call.route for call in CALLS)
    ),
]
