"""`raftdjango vacuum`, which works on a local file and needs no raftnode."""

from __future__ import annotations

from raftdjango.cli.arguments import YES
from raftdjango.cli.operation import ALL_DATABASES, STOPS_SERVICES, Operation
from raftdjango.conf import replicated_aliases
from raftdjango.ops.repair.vacuum import vacuum
from raftdjango.ops.text.tables import format_size
from raftdjango.utils.advice import HERE, instruction


class Vacuum(Operation):
    name = "vacuum"
    examples = ("raftdjango vacuum --node n2 --all",)
    description = f"Rebuilds the machine's database file to reclaim unused space. {STOPS_SERVICES}"
    arguments = (ALL_DATABASES, YES)
    works_on_replica = True
    works_with_previous_release = True
    interrupt_message = "The data in the database is unchanged."

    def run(self) -> None:
        self.dialog.begin("Rebuilding the file")
        result = vacuum(self.alias)
        sentences = [
            f"The database size was {format_size(result.before)} and is now "
            f"{format_size(result.after)}."
        ]
        if not result.has_shrunk:
            sentences.append("The file will shrink once all current readers have finished.")
        is_last = not self.options.all or self.alias == replicated_aliases()[-1]
        if is_last and not self.dialog.manages_services:
            sentences.append(
                f"Now {instruction('start', node=HERE)}, and wait until the raftnode is ready "
                "before you stop another node."
            )
        self.report(**result._asdict())
        self.dialog.say(" ".join(sentences))
