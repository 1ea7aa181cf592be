from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Frame(_message.Message):
    __slots__ = ("piece", "follow", "taken_bytes", "facts", "entries", "relayed", "copy", "tree", "call")
    PIECE_FIELD_NUMBER: _ClassVar[int]
    FOLLOW_FIELD_NUMBER: _ClassVar[int]
    TAKEN_BYTES_FIELD_NUMBER: _ClassVar[int]
    FACTS_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    RELAYED_FIELD_NUMBER: _ClassVar[int]
    COPY_FIELD_NUMBER: _ClassVar[int]
    TREE_FIELD_NUMBER: _ClassVar[int]
    CALL_FIELD_NUMBER: _ClassVar[int]
    piece: Piece
    follow: Follow
    taken_bytes: int
    facts: SourceInfo
    entries: Entries
    relayed: Relayed
    copy: bytes
    tree: bytes
    call: int
    def __init__(self, piece: _Optional[_Union[Piece, _Mapping]] = ..., follow: _Optional[_Union[Follow, _Mapping]] = ..., taken_bytes: _Optional[int] = ..., facts: _Optional[_Union[SourceInfo, _Mapping]] = ..., entries: _Optional[_Union[Entries, _Mapping]] = ..., relayed: _Optional[_Union[Relayed, _Mapping]] = ..., copy: _Optional[bytes] = ..., tree: _Optional[bytes] = ..., call: _Optional[int] = ...) -> None: ...

class Piece(_message.Message):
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
    __slots__ = ("name", "after", "shown_index", "mark", "mark_index")
    NAME_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    SHOWN_INDEX_FIELD_NUMBER: _ClassVar[int]
    MARK_FIELD_NUMBER: _ClassVar[int]
    MARK_INDEX_FIELD_NUMBER: _ClassVar[int]
    name: str
    after: Position
    shown_index: int
    mark: bytes
    mark_index: int
    def __init__(self, name: _Optional[str] = ..., after: _Optional[_Union[Position, _Mapping]] = ..., shown_index: _Optional[int] = ..., mark: _Optional[bytes] = ..., mark_index: _Optional[int] = ...) -> None: ...

class Entries(_message.Message):
    __slots__ = ("after", "entries")
    class Entry(_message.Message):
        __slots__ = ("term", "cluster_ms", "command", "verdict", "rejection")
        TERM_FIELD_NUMBER: _ClassVar[int]
        CLUSTER_MS_FIELD_NUMBER: _ClassVar[int]
        COMMAND_FIELD_NUMBER: _ClassVar[int]
        VERDICT_FIELD_NUMBER: _ClassVar[int]
        REJECTION_FIELD_NUMBER: _ClassVar[int]
        term: int
        cluster_ms: int
        command: bytes
        verdict: bytes
        rejection: str
        def __init__(self, term: _Optional[int] = ..., cluster_ms: _Optional[int] = ..., command: _Optional[bytes] = ..., verdict: _Optional[bytes] = ..., rejection: _Optional[str] = ...) -> None: ...
    AFTER_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    after: Position
    entries: _containers.RepeatedCompositeFieldContainer[Entries.Entry]
    def __init__(self, after: _Optional[_Union[Position, _Mapping]] = ..., entries: _Optional[_Iterable[_Union[Entries.Entry, _Mapping]]] = ...) -> None: ...

class Relayed(_message.Message):
    __slots__ = ("session", "message")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    session: int
    message: bytes
    def __init__(self, session: _Optional[int] = ..., message: _Optional[bytes] = ...) -> None: ...

class SourceInfo(_message.Message):
    __slots__ = ("refusal", "reason", "name", "cluster_id", "level", "cluster_time_ms", "commit_index", "leader", "is_read_only")
    class Refusal(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        NONE: _ClassVar[SourceInfo.Refusal]
        GONE: _ClassVar[SourceInfo.Refusal]
        BEHIND: _ClassVar[SourceInfo.Refusal]
        FORKED: _ClassVar[SourceInfo.Refusal]
        OUT_OF_SERVICE: _ClassVar[SourceInfo.Refusal]
    NONE: SourceInfo.Refusal
    GONE: SourceInfo.Refusal
    BEHIND: SourceInfo.Refusal
    FORKED: SourceInfo.Refusal
    OUT_OF_SERVICE: SourceInfo.Refusal
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_TIME_MS_FIELD_NUMBER: _ClassVar[int]
    COMMIT_INDEX_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    IS_READ_ONLY_FIELD_NUMBER: _ClassVar[int]
    refusal: SourceInfo.Refusal
    reason: str
    name: str
    cluster_id: bytes
    level: int
    cluster_time_ms: int
    commit_index: int
    leader: str
    is_read_only: bool
    def __init__(self, refusal: _Optional[_Union[SourceInfo.Refusal, str]] = ..., reason: _Optional[str] = ..., name: _Optional[str] = ..., cluster_id: _Optional[bytes] = ..., level: _Optional[int] = ..., cluster_time_ms: _Optional[int] = ..., commit_index: _Optional[int] = ..., leader: _Optional[str] = ..., is_read_only: bool = ...) -> None: ...
