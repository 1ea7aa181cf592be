"""The `help` subcommand, which shows the manual where the `raftdjango` script is unavailable."""

from raftdjango.manual.topics import Manual, UnknownTopic
from raftdjango.ops.arguments import TOPICS
from raftdjango.ops.errors import UsageError
from raftdjango.ops.subcommands.operation import Operation


class Help(Operation):
    name = "help"
    help = "Explain a problem that the status reports, or show a page of the manual."
    arguments = (TOPICS,)
    needs_settings = False
    interrupt_message = ""

    def run(self) -> None:
        try:
            text = Manual().show(self.options.topics)
        except UnknownTopic as error:
            raise UsageError(str(error)) from None
        self.dialog.say(text)
        self.dialog.report({"text": text})
