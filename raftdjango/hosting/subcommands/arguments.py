"""TRANSITIONAL."""

from raftdjango.cli.deploy_options import *  # noqa: F403
from raftdjango.ops.arguments import Argument

NODE = Argument("--node")
