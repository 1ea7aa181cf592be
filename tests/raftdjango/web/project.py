"""A project without a database. Its views and the tests signal each other by creating files."""

import os
from pathlib import Path

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.handlers.asgi import ASGIHandler
from django.core.wsgi import get_wsgi_application
from django.http import FileResponse, HttpResponse, JsonResponse, StreamingHttpResponse
from django.urls import path

from raftdjango.integration.patches.uploads import relocate_body
from raftdjango.utils.files import body_budget
from raftdjango.web import downloads, uvicorn_worker
from tests.support.waiting import TIMEOUT_S, await_until, wait_until

if Path("break_import").exists():
    raise RuntimeError("The project is broken.")


def write_and_report(body, data, write=body_budget.BudgetedBody.write):
    count = write(body, data)
    Path(f"stored-{body.tell()}").touch()
    return count


def limit_uploads(max_upload_mb):
    body_budget.BudgetedBody.write = write_and_report
    settings.RAFTDJANGO["DEPLOY"]["MAX_UPLOAD_MB"] = max_upload_mb
    # The app would apply this patch, but this project does not install the app.
    ASGIHandler.read_body = relocate_body(ASGIHandler.read_body)


if Path("small_budget").exists():
    body_budget.BUDGET_BYTES_MIN = 0
    body_budget.UPLOADS_PER_BUDGET = 1
    limit_uploads(16)
if Path("small_limit").exists():
    limit_uploads(1)

uvicorn_worker.REQUEST_WAIT_S = TIMEOUT_S  # The machine may be busy.
downloads.BUFFER_MAX_S = TIMEOUT_S

LARGE_BODY = bytes(range(256)) * 4096
wsgi = get_wsgi_application()
django_asgi = get_asgi_application()


async def asgi(scope, receive, send):
    if scope["type"] == "websocket":
        await receive()
        await send({"type": "websocket.accept"})
        await send({"type": "websocket.send", "text": f"{scope['client'][0]} {scope['scheme']}"})
        await receive()
    elif scope["type"] == "lifespan" and Path("break_startup").exists():
        await receive()
        await send({"type": "lifespan.startup.failed", "message": "The project is broken."})
    else:
        await django_asgi(scope, receive, send)


def visitor(request):
    meta = request.META
    values = [meta["REMOTE_ADDR"], request.scheme, meta["SERVER_NAME"], meta["SERVER_PORT"]]
    return JsonResponse(values, safe=False)


def record(request):
    Path(f"recorded-{request.method}-{len(request.body)}").touch()
    return HttpResponse()


def echo(request):
    Path("echoed").touch()
    return HttpResponse(request.body)


def hang(request):
    Path("hanging").touch()
    wait_until(Path("resume").exists, "the test", timeout_s=900)
    return HttpResponse()


async def block_event_loop(request):
    return hang(request)


def stream(request):
    def lines():
        yield b"first\n"
        wait_until(Path("end_stream").exists, "the test", timeout_s=900)
        yield b"last\n"

    async def async_lines():
        yield b"first\n"
        await await_until(Path("end_stream").exists, "the test", timeout_s=900)
        yield b"last\n"

    return StreamingHttpResponse(async_lines() if hasattr(request, "scope") else lines())


def failing_stream(request):
    def lines():
        yield b"first\n"
        raise TimeoutError("The bucket did not respond.")

    return StreamingHttpResponse(lines())


def export(request):
    def chunks():
        yield from [LARGE_BODY] * int(request.GET["chunks"])
        if "fail" in request.GET:
            raise ValueError("The export has failed.")

    async def async_chunks():
        for chunk in chunks():
            yield chunk

    if limit := request.GET.get("zero"):
        setattr(downloads, limit, 0)
    response = StreamingHttpResponse(async_chunks() if hasattr(request, "scope") else chunks())
    response["Content-Disposition"] = 'attachment; filename="é.csv"'
    if length := request.GET.get("length"):
        response["Content-Length"] = length
    return response


urlpatterns = [
    path("export", export),
    path("visitor", visitor),
    path("record", record),
    path("echo", echo),
    path("hang", hang),
    path("block", block_event_loop),
    path("stream", stream),
    path("failing-stream", failing_stream),
    path("large", lambda request: HttpResponse(LARGE_BODY)),
    path("file", lambda request: FileResponse(Path("file").open("rb"))),  # noqa: SIM115
    path("pid", lambda request: HttpResponse(os.getpid())),
]
