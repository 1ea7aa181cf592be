"""A developer's computer: a home directory with an SSH key, and raftdjango from its wheel."""

from __future__ import annotations

import shlex
import subprocess
import sys
from pathlib import Path

from tests.system.hosts import authority, image, sandbox
from tests.system.hosts.host import generate_ssh_key

PACKAGES = sandbox.DIRECTORY / "packages"

# OpenSSH finds the home directory in /etc/passwd and ignores $HOME. Replacing that file keeps ssh
# and ssh-keygen away from the real user's keys and known hosts.
SHELL_SCRIPT = """\
#!/bin/sh
cd {home}
exec env -i {variables} TERM="$TERM" unshare --mount \\
    sh -ec 'mount --bind {passwd} /etc/passwd; exec bash "$@"' sh "$@"
"""


def install_on_laptops(wheel: Path) -> None:
    """Install raftdjango and its script. The dependencies come from this process's environment."""
    options = ["--quiet", "--no-deps", "--no-index", "--no-compile", "--root-user-action=ignore"]
    command = [sys.executable, "-m", "pip", "install", *options, f"--target={PACKAGES}", wheel]
    subprocess.run(command, check=True)


class Laptop:
    """`shell` is a program that starts bash on the laptop, and accepts bash's arguments."""

    def __init__(self, user: str, wheelhouse: Path) -> None:
        directory = sandbox.DIRECTORY / user
        self.home = directory / "home"
        self.shell = directory / "shell"

        (self.home / ".ssh").mkdir(parents=True, mode=0o700)
        generate_ssh_key(self.home / ".ssh/id_ed25519")
        self.public_key = (self.home / ".ssh/id_ed25519.pub").read_text()
        (self.home / ".bashrc").write_text("PS1='laptop:\\w\\$ '\n")
        (self.home / ".gitconfig").write_text(
            f"[user]\nname = {user}\nemail = {user}@mysite.test\n[init]\ndefaultBranch = main\n"
        )
        (self.home / ".config/uv").mkdir(parents=True)
        (self.home / ".config/uv/uv.toml").write_text(
            f'{image.UV_CONFIG}no-index = true\nfind-links = ["{image.MIRROR_URL}/"]\n'
        )
        passwd = directory / "passwd"
        passwd.write_text(f"root:x:0:0:{user}:{self.home}:/bin/bash\n")
        variables = {
            "HOME": self.home,
            "LANG": "C.UTF-8",
            "PATH": f"{PACKAGES}/bin:{Path(sys.executable).parent}:/usr/local/bin:/usr/sbin:/usr/bin",
            "PIP_FIND_LINKS": wheelhouse,
            "PIP_NO_INDEX": "1",
            "PYTHONPATH": PACKAGES,
            "PYTHONUNBUFFERED": "1",
            "SSL_CERT_FILE": authority.ROOT_CERTIFICATE,
        }
        assignments = shlex.join(f"{name}={value}" for name, value in variables.items())
        script = SHELL_SCRIPT.format(home=self.home, variables=assignments, passwd=passwd)
        self.shell.write_text(script)
        self.shell.chmod(0o755)

    def start(self, script: str, **options) -> subprocess.Popen:
        """Start a shell script in the home directory. The options are those of `Popen`."""
        return subprocess.Popen([self.shell, "-ec", script], stdin=subprocess.DEVNULL, **options)

    def run(self, script: str) -> str:
        """Run a shell script in the home directory, and return its output."""
        process = self.start(script, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        output, errors = process.communicate()
        assert process.returncode == 0, f"`{script}` failed on the laptop:\n{output}{errors}"
        return output.strip()
