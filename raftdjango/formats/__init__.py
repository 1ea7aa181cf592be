"""What is stored on disk or sent to another process, which other releases must also understand.

entries/        the contents of log entries
wire/           the messages between raftnodes, and those of application processes
archive/        the files of the archive
data_dir/       the files in `DATA_DIR`
system_tables/  raftdjango's own tables in a replicated database
sql/            SQLite's statements, values and schemas

`docs/internals/formats.md` describes the formats, and the rules for changing them.
"""
