"""Checks that a Wagtail image uploaded to `ReplicatedStorage` on n1 survives the loss of n1."""

from __future__ import annotations

import io
import re
import shutil

from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.sites.servers import ThreeNodes
from tests.system.sites.user import Record, User


def image_outlasts_its_machine(nodes: ThreeNodes) -> None:
    """Upload an image on n1, destroy n1, and look at the image on n2. The web servers must run."""
    from PIL import Image  # Pillow is installed with the sites' packages.

    picture = io.BytesIO()
    Image.effect_noise((900, 600), 80).save(picture, "PNG")
    user = User(0, [nodes.web["n1"].url], Record())
    user.log_in()
    form = {"title": "noise", "csrfmiddlewaretoken": user.browser.cookies["csrftoken"]}
    added = user.browser.post(
        f"{nodes.web['n1'].url}/cms/images/add/",
        form,
        files={"file": ("noise.png", picture.getvalue())},
        allow_redirects=False,
        timeout=TIMEOUT_S,
    )
    assert added.status_code == 302, added.text[:1000]

    nodes.web["n1"].kill()
    nodes.cluster.kill("n1")
    shutil.rmtree(nodes.cluster.directory / "n1")

    user = User(0, [nodes.web["n2"].url], Record())
    user.log_in()
    assert user.get("/media/original_images/noise.png").content == picture.getvalue()
    # To list the image, n2 makes a thumbnail from the original, and saves it.
    listed = wait_until(
        lambda: re.search(r'src="(/media/images/noise[^"]+)"', user.get("/cms/images/").text),
        "n2 to list the image",
    )
    thumbnail = user.get(listed[1])
    assert thumbnail.headers["Content-Type"] == "image/png"
    assert Image.open(io.BytesIO(thumbnail.content)).width == 165
