from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Frame(_message.Message):
    __slots__ = ("fragment", "follow", "credit_bytes", "source_info", "entries", "relayed", "call", "tree", "call_id")
    FRAGMENT_FIELD_NUMBER: _ClassVar[int]
    FOLLOW_FIELD_NUMBER: _ClassVar[int]
    CREDIT_BYTES_FIELD_NUMBER: _ClassVar[int]
    SOURCE_INFO_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    RELAYED_FIELD_NUMBER: _ClassVar[int]
    CALL_FIELD_NUMBER: _ClassVar[int]
    TREE_FIELD_NUMBER: _ClassVar[int]
    CALL_ID_FIELD_NUMBER: _ClassVar[int]
    fragment: Fragment
    follow: Follow
    credit_bytes: int
    source_info: SourceInfo
    entries: Entries
    relayed: Relayed
    call: bytes
    tree: bytes
    call_id: int
    def __init__(self, fragment: _Optional[_Union[Fragment, _Mapping]] = ..., follow: _Optional[_Union[Follow, _Mapping]] = ..., credit_bytes: _Optional[int] = ..., source_info: _Optional[_Union[SourceInfo, _Mapping]] = ..., entries: _Optional[_Union[Entries, _Mapping]] = ..., relayed: _Optional[_Union[Relayed, _Mapping]] = ..., call: _Optional[bytes] = ..., tree: _Optional[bytes] = ..., call_id: _Optional[int] = ...) -> None: ...

class Fragment(_message.Message):
    __slots__ = ("data", "is_last")
    DATA_FIELD_NUMBER: _ClassVar[int]
    IS_LAST_FIELD_NUMBER: _ClassVar[int]
    data: bytes
    is_last: bool
    def __init__(self, data: _Optional[bytes] = ..., is_last: bool = ...) -> None: ...

class Position(_message.Message):
    __slots__ = ("index", "term", "cluster_ms")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_MS_FIELD_NUMBER: _ClassVar[int]
    index: int
    term: int
    cluster_ms: int
    def __init__(self, index: _Optional[int] = ..., term: _Optional[int] = ..., cluster_ms: _Optional[int] = ...) -> None: ...

class Follow(_message.Message):
    __slots__ = ("name", "after", "visible_index", "mark", "mark_index")
    NAME_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    VISIBLE_INDEX_FIELD_NUMBER: _ClassVar[int]
    MARK_FIELD_NUMBER: _ClassVar[int]
    MARK_INDEX_FIELD_NUMBER: _ClassVar[int]
    name: str
    after: Position
    visible_index: int
    mark: bytes
    mark_index: int
    def __init__(self, name: _Optional[str] = ..., after: _Optional[_Union[Position, _Mapping]] = ..., visible_index: _Optional[int] = ..., mark: _Optional[bytes] = ..., mark_index: _Optional[int] = ...) -> None: ...

class Entries(_message.Message):
    __slots__ = ("after", "entries")
    class Entry(_message.Message):
        __slots__ = ("term", "cluster_ms", "command", "apply_result", "rejection")
        TERM_FIELD_NUMBER: _ClassVar[int]
        CLUSTER_MS_FIELD_NUMBER: _ClassVar[int]
        COMMAND_FIELD_NUMBER: _ClassVar[int]
        APPLY_RESULT_FIELD_NUMBER: _ClassVar[int]
        REJECTION_FIELD_NUMBER: _ClassVar[int]
        term: int
        cluster_ms: int
        command: bytes
        apply_result: bytes
        rejection: str
        def __init__(self, term: _Optional[int] = ..., cluster_ms: _Optional[int] = ..., command: _Optional[bytes] = ..., apply_result: _Optional[bytes] = ..., rejection: _Optional[str] = ...) -> None: ...
    AFTER_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    after: Position
    entries: _containers.RepeatedCompositeFieldContainer[Entries.Entry]
    def __init__(self, after: _Optional[_Union[Position, _Mapping]] = ..., entries: _Optional[_Iterable[_Union[Entries.Entry, _Mapping]]] = ...) -> None: ...

class Relayed(_message.Message):
    __slots__ = ("session", "message", "keeps_rows")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    KEEPS_ROWS_FIELD_NUMBER: _ClassVar[int]
    session: int
    message: bytes
    keeps_rows: bool
    def __init__(self, session: _Optional[int] = ..., message: _Optional[bytes] = ..., keeps_rows: bool = ...) -> None: ...

class SourceInfo(_message.Message):
    __slots__ = ("error", "reason", "name", "cluster_id", "format_version", "cluster_time_ms", "commit_index", "leader", "is_read_only")
    class ErrorCode(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        NONE: _ClassVar[SourceInfo.ErrorCode]
        GONE: _ClassVar[SourceInfo.ErrorCode]
        BEHIND: _ClassVar[SourceInfo.ErrorCode]
        FORKED: _ClassVar[SourceInfo.ErrorCode]
        OUT_OF_SERVICE: _ClassVar[SourceInfo.ErrorCode]
    NONE: SourceInfo.ErrorCode
    GONE: SourceInfo.ErrorCode
    BEHIND: SourceInfo.ErrorCode
    FORKED: SourceInfo.ErrorCode
    OUT_OF_SERVICE: SourceInfo.ErrorCode
    ERROR_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    FORMAT_VERSION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_TIME_MS_FIELD_NUMBER: _ClassVar[int]
    COMMIT_INDEX_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    IS_READ_ONLY_FIELD_NUMBER: _ClassVar[int]
    error: SourceInfo.ErrorCode
    reason: str
    name: str
    cluster_id: bytes
    format_version: int
    cluster_time_ms: int
    commit_index: int
    leader: str
    is_read_only: bool
    def __init__(self, error: _Optional[_Union[SourceInfo.ErrorCode, str]] = ..., reason: _Optional[str] = ..., name: _Optional[str] = ..., cluster_id: _Optional[bytes] = ..., format_version: _Optional[int] = ..., cluster_time_ms: _Optional[int] = ..., commit_index: _Optional[int] = ..., leader: _Optional[str] = ..., is_read_only: bool = ...) -> None: ...
