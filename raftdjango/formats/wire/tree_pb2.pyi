from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Branch(_message.Message):
    __slots__ = ("name", "url", "lag", "problem", "replicas", "behind", "lag_max", "branches")
    NAME_FIELD_NUMBER: _ClassVar[int]
    URL_FIELD_NUMBER: _ClassVar[int]
    LAG_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    BEHIND_FIELD_NUMBER: _ClassVar[int]
    LAG_MAX_FIELD_NUMBER: _ClassVar[int]
    BRANCHES_FIELD_NUMBER: _ClassVar[int]
    name: str
    url: str
    lag: int
    problem: str
    replicas: int
    behind: int
    lag_max: int
    branches: _containers.RepeatedCompositeFieldContainer[Branch]
    def __init__(self, name: _Optional[str] = ..., url: _Optional[str] = ..., lag: _Optional[int] = ..., problem: _Optional[str] = ..., replicas: _Optional[int] = ..., behind: _Optional[int] = ..., lag_max: _Optional[int] = ..., branches: _Optional[_Iterable[_Union[Branch, _Mapping]]] = ...) -> None: ...

class Report(_message.Message):
    __slots__ = ("branch", "sequence", "follows")
    BRANCH_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    FOLLOWS_FIELD_NUMBER: _ClassVar[int]
    branch: Branch
    sequence: int
    follows: bool
    def __init__(self, branch: _Optional[_Union[Branch, _Mapping]] = ..., sequence: _Optional[int] = ..., follows: bool = ...) -> None: ...

class ReportResponse(_message.Message):
    __slots__ = ("name", "sequence", "problem", "member", "path", "commit_index", "first_index", "leader", "members", "follow", "source_url", "has_slot", "slot_replicas_min", "may_move_up", "replica_urls")
    class MembersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    MEMBER_FIELD_NUMBER: _ClassVar[int]
    PATH_FIELD_NUMBER: _ClassVar[int]
    COMMIT_INDEX_FIELD_NUMBER: _ClassVar[int]
    FIRST_INDEX_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    FOLLOW_FIELD_NUMBER: _ClassVar[int]
    SOURCE_URL_FIELD_NUMBER: _ClassVar[int]
    HAS_SLOT_FIELD_NUMBER: _ClassVar[int]
    SLOT_REPLICAS_MIN_FIELD_NUMBER: _ClassVar[int]
    MAY_MOVE_UP_FIELD_NUMBER: _ClassVar[int]
    REPLICA_URLS_FIELD_NUMBER: _ClassVar[int]
    name: str
    sequence: int
    problem: str
    member: str
    path: _containers.RepeatedScalarFieldContainer[str]
    commit_index: int
    first_index: int
    leader: str
    members: _containers.ScalarMap[str, str]
    follow: _containers.RepeatedScalarFieldContainer[str]
    source_url: str
    has_slot: bool
    slot_replicas_min: int
    may_move_up: bool
    replica_urls: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, name: _Optional[str] = ..., sequence: _Optional[int] = ..., problem: _Optional[str] = ..., member: _Optional[str] = ..., path: _Optional[_Iterable[str]] = ..., commit_index: _Optional[int] = ..., first_index: _Optional[int] = ..., leader: _Optional[str] = ..., members: _Optional[_Mapping[str, str]] = ..., follow: _Optional[_Iterable[str]] = ..., source_url: _Optional[str] = ..., has_slot: bool = ..., slot_replicas_min: _Optional[int] = ..., may_move_up: bool = ..., replica_urls: _Optional[_Iterable[str]] = ...) -> None: ...
