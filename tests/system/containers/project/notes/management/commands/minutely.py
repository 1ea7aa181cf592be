from django.core.management import BaseCommand
from notes.models import Run

from raftdjango.conf import get_settings
from raftdjango.models import JobRun


class Command(BaseCommand):
    def handle(self, **options):
        # If this process is slow to start, another machine may already have claimed the next run.
        claim = JobRun.objects.filter(job="minutely", machine=get_settings().node_id).latest("pk")
        Run.objects.create(name=f"job {claim.started_ms}")
