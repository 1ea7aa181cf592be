from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Batch(_message.Message):
    __slots__ = ("raft", "forwards", "answers", "fragment", "bootstrap_nodes", "member_info", "payload_lengths", "newer_raft", "locks", "call", "join", "identity", "members", "stuck", "cluster", "report", "activity", "is_probe", "answers_probes")
    RAFT_FIELD_NUMBER: _ClassVar[int]
    FORWARDS_FIELD_NUMBER: _ClassVar[int]
    ANSWERS_FIELD_NUMBER: _ClassVar[int]
    FRAGMENT_FIELD_NUMBER: _ClassVar[int]
    BOOTSTRAP_NODES_FIELD_NUMBER: _ClassVar[int]
    MEMBER_INFO_FIELD_NUMBER: _ClassVar[int]
    PAYLOAD_LENGTHS_FIELD_NUMBER: _ClassVar[int]
    NEWER_RAFT_FIELD_NUMBER: _ClassVar[int]
    LOCKS_FIELD_NUMBER: _ClassVar[int]
    CALL_FIELD_NUMBER: _ClassVar[int]
    JOIN_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    STUCK_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    REPORT_FIELD_NUMBER: _ClassVar[int]
    ACTIVITY_FIELD_NUMBER: _ClassVar[int]
    IS_PROBE_FIELD_NUMBER: _ClassVar[int]
    ANSWERS_PROBES_FIELD_NUMBER: _ClassVar[int]
    raft: _containers.RepeatedScalarFieldContainer[bytes]
    forwards: _containers.RepeatedCompositeFieldContainer[Forward]
    answers: _containers.RepeatedCompositeFieldContainer[ForwardResponse]
    fragment: Fragment
    bootstrap_nodes: _containers.RepeatedCompositeFieldContainer[Node]
    member_info: MemberInfo
    payload_lengths: _containers.RepeatedScalarFieldContainer[int]
    newer_raft: _containers.RepeatedScalarFieldContainer[bytes]
    locks: _containers.RepeatedCompositeFieldContainer[LockMessage]
    call: CallEnvelope
    join: Join
    identity: NodeIdentity
    members: Members
    stuck: _containers.RepeatedCompositeFieldContainer[StuckEntry]
    cluster: ClusterInfo
    report: MemberReport
    activity: _containers.RepeatedCompositeFieldContainer[Activity]
    is_probe: bool
    answers_probes: bool
    def __init__(self, raft: _Optional[_Iterable[bytes]] = ..., forwards: _Optional[_Iterable[_Union[Forward, _Mapping]]] = ..., answers: _Optional[_Iterable[_Union[ForwardResponse, _Mapping]]] = ..., fragment: _Optional[_Union[Fragment, _Mapping]] = ..., bootstrap_nodes: _Optional[_Iterable[_Union[Node, _Mapping]]] = ..., member_info: _Optional[_Union[MemberInfo, _Mapping]] = ..., payload_lengths: _Optional[_Iterable[int]] = ..., newer_raft: _Optional[_Iterable[bytes]] = ..., locks: _Optional[_Iterable[_Union[LockMessage, _Mapping]]] = ..., call: _Optional[_Union[CallEnvelope, _Mapping]] = ..., join: _Optional[_Union[Join, _Mapping]] = ..., identity: _Optional[_Union[NodeIdentity, _Mapping]] = ..., members: _Optional[_Union[Members, _Mapping]] = ..., stuck: _Optional[_Iterable[_Union[StuckEntry, _Mapping]]] = ..., cluster: _Optional[_Union[ClusterInfo, _Mapping]] = ..., report: _Optional[_Union[MemberReport, _Mapping]] = ..., activity: _Optional[_Iterable[_Union[Activity, _Mapping]]] = ..., is_probe: bool = ..., answers_probes: bool = ...) -> None: ...

class Activity(_message.Message):
    __slots__ = ("commits", "lock_waits", "callers", "locking", "unnamed_waiters", "past_threshold_s", "past", "rejected_requests")
    class Durations(_message.Message):
        __slots__ = ("count", "total_s", "longest_s")
        COUNT_FIELD_NUMBER: _ClassVar[int]
        TOTAL_S_FIELD_NUMBER: _ClassVar[int]
        LONGEST_S_FIELD_NUMBER: _ClassVar[int]
        count: int
        total_s: float
        longest_s: float
        def __init__(self, count: _Optional[int] = ..., total_s: _Optional[float] = ..., longest_s: _Optional[float] = ...) -> None: ...
    class Caller(_message.Message):
        __slots__ = ("name", "holds", "held_s", "longest_s", "idle_s", "waited_s", "events", "idle_lines")
        class EventsEntry(_message.Message):
            __slots__ = ("key", "value")
            KEY_FIELD_NUMBER: _ClassVar[int]
            VALUE_FIELD_NUMBER: _ClassVar[int]
            key: str
            value: int
            def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
        class IdleLinesEntry(_message.Message):
            __slots__ = ("key", "value")
            KEY_FIELD_NUMBER: _ClassVar[int]
            VALUE_FIELD_NUMBER: _ClassVar[int]
            key: str
            value: float
            def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
        NAME_FIELD_NUMBER: _ClassVar[int]
        HOLDS_FIELD_NUMBER: _ClassVar[int]
        HELD_S_FIELD_NUMBER: _ClassVar[int]
        LONGEST_S_FIELD_NUMBER: _ClassVar[int]
        IDLE_S_FIELD_NUMBER: _ClassVar[int]
        WAITED_S_FIELD_NUMBER: _ClassVar[int]
        EVENTS_FIELD_NUMBER: _ClassVar[int]
        IDLE_LINES_FIELD_NUMBER: _ClassVar[int]
        name: str
        holds: int
        held_s: float
        longest_s: float
        idle_s: float
        waited_s: float
        events: _containers.ScalarMap[str, int]
        idle_lines: _containers.ScalarMap[str, float]
        def __init__(self, name: _Optional[str] = ..., holds: _Optional[int] = ..., held_s: _Optional[float] = ..., longest_s: _Optional[float] = ..., idle_s: _Optional[float] = ..., waited_s: _Optional[float] = ..., events: _Optional[_Mapping[str, int]] = ..., idle_lines: _Optional[_Mapping[str, float]] = ...) -> None: ...
    class Locking(_message.Message):
        __slots__ = ("caller", "process", "state", "seconds")
        class State(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
            __slots__ = ()
            WAITS: _ClassVar[Activity.Locking.State]
            WAITS_FOR_ROWS: _ClassVar[Activity.Locking.State]
            HOLDS: _ClassVar[Activity.Locking.State]
        WAITS: Activity.Locking.State
        WAITS_FOR_ROWS: Activity.Locking.State
        HOLDS: Activity.Locking.State
        CALLER_FIELD_NUMBER: _ClassVar[int]
        PROCESS_FIELD_NUMBER: _ClassVar[int]
        STATE_FIELD_NUMBER: _ClassVar[int]
        SECONDS_FIELD_NUMBER: _ClassVar[int]
        caller: str
        process: str
        state: Activity.Locking.State
        seconds: float
        def __init__(self, caller: _Optional[str] = ..., process: _Optional[str] = ..., state: _Optional[_Union[Activity.Locking.State, str]] = ..., seconds: _Optional[float] = ...) -> None: ...
    class Past(_message.Message):
        __slots__ = ("points", "callers", "last_point_ms", "last_callers_ms")
        class Point(_message.Message):
            __slots__ = ("commits", "lock_waits", "lag", "is_leaderless")
            COMMITS_FIELD_NUMBER: _ClassVar[int]
            LOCK_WAITS_FIELD_NUMBER: _ClassVar[int]
            LAG_FIELD_NUMBER: _ClassVar[int]
            IS_LEADERLESS_FIELD_NUMBER: _ClassVar[int]
            commits: Activity.Durations
            lock_waits: Activity.Durations
            lag: int
            is_leaderless: bool
            def __init__(self, commits: _Optional[_Union[Activity.Durations, _Mapping]] = ..., lock_waits: _Optional[_Union[Activity.Durations, _Mapping]] = ..., lag: _Optional[int] = ..., is_leaderless: bool = ...) -> None: ...
        POINTS_FIELD_NUMBER: _ClassVar[int]
        CALLERS_FIELD_NUMBER: _ClassVar[int]
        LAST_POINT_MS_FIELD_NUMBER: _ClassVar[int]
        LAST_CALLERS_MS_FIELD_NUMBER: _ClassVar[int]
        points: _containers.RepeatedCompositeFieldContainer[Activity.Past.Point]
        callers: _containers.RepeatedCompositeFieldContainer[Activity]
        last_point_ms: int
        last_callers_ms: int
        def __init__(self, points: _Optional[_Iterable[_Union[Activity.Past.Point, _Mapping]]] = ..., callers: _Optional[_Iterable[_Union[Activity, _Mapping]]] = ..., last_point_ms: _Optional[int] = ..., last_callers_ms: _Optional[int] = ...) -> None: ...
    COMMITS_FIELD_NUMBER: _ClassVar[int]
    LOCK_WAITS_FIELD_NUMBER: _ClassVar[int]
    CALLERS_FIELD_NUMBER: _ClassVar[int]
    LOCKING_FIELD_NUMBER: _ClassVar[int]
    UNNAMED_WAITERS_FIELD_NUMBER: _ClassVar[int]
    PAST_THRESHOLD_S_FIELD_NUMBER: _ClassVar[int]
    PAST_FIELD_NUMBER: _ClassVar[int]
    REJECTED_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    commits: Activity.Durations
    lock_waits: Activity.Durations
    callers: _containers.RepeatedCompositeFieldContainer[Activity.Caller]
    locking: _containers.RepeatedCompositeFieldContainer[Activity.Locking]
    unnamed_waiters: int
    past_threshold_s: float
    past: Activity.Past
    rejected_requests: int
    def __init__(self, commits: _Optional[_Union[Activity.Durations, _Mapping]] = ..., lock_waits: _Optional[_Union[Activity.Durations, _Mapping]] = ..., callers: _Optional[_Iterable[_Union[Activity.Caller, _Mapping]]] = ..., locking: _Optional[_Iterable[_Union[Activity.Locking, _Mapping]]] = ..., unnamed_waiters: _Optional[int] = ..., past_threshold_s: _Optional[float] = ..., past: _Optional[_Union[Activity.Past, _Mapping]] = ..., rejected_requests: _Optional[int] = ...) -> None: ...

class ClusterInfo(_message.Message):
    __slots__ = ("id", "url", "names", "applied_index", "has_tables", "wants_to_join", "has_leader", "yields_to", "rows")
    ID_FIELD_NUMBER: _ClassVar[int]
    URL_FIELD_NUMBER: _ClassVar[int]
    NAMES_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    HAS_TABLES_FIELD_NUMBER: _ClassVar[int]
    WANTS_TO_JOIN_FIELD_NUMBER: _ClassVar[int]
    HAS_LEADER_FIELD_NUMBER: _ClassVar[int]
    YIELDS_TO_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    url: str
    names: _containers.RepeatedScalarFieldContainer[str]
    applied_index: int
    has_tables: bool
    wants_to_join: bool
    has_leader: bool
    yields_to: ClusterInfo
    rows: int
    def __init__(self, id: _Optional[bytes] = ..., url: _Optional[str] = ..., names: _Optional[_Iterable[str]] = ..., applied_index: _Optional[int] = ..., has_tables: bool = ..., wants_to_join: bool = ..., has_leader: bool = ..., yields_to: _Optional[_Union[ClusterInfo, _Mapping]] = ..., rows: _Optional[int] = ...) -> None: ...

class Members(_message.Message):
    __slots__ = ("index", "rows")
    class Row(_message.Message):
        __slots__ = ("id", "url", "incarnation", "role")
        ID_FIELD_NUMBER: _ClassVar[int]
        URL_FIELD_NUMBER: _ClassVar[int]
        INCARNATION_FIELD_NUMBER: _ClassVar[int]
        ROLE_FIELD_NUMBER: _ClassVar[int]
        id: str
        url: str
        incarnation: bytes
        role: int
        def __init__(self, id: _Optional[str] = ..., url: _Optional[str] = ..., incarnation: _Optional[bytes] = ..., role: _Optional[int] = ...) -> None: ...
    INDEX_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    index: int
    rows: _containers.RepeatedCompositeFieldContainer[Members.Row]
    def __init__(self, index: _Optional[int] = ..., rows: _Optional[_Iterable[_Union[Members.Row, _Mapping]]] = ...) -> None: ...

class NodeIdentity(_message.Message):
    __slots__ = ("cluster", "logged", "nodes_digest")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    LOGGED_FIELD_NUMBER: _ClassVar[int]
    NODES_DIGEST_FIELD_NUMBER: _ClassVar[int]
    cluster: bytes
    logged: bytes
    nodes_digest: bytes
    def __init__(self, cluster: _Optional[bytes] = ..., logged: _Optional[bytes] = ..., nodes_digest: _Optional[bytes] = ...) -> None: ...

class Node(_message.Message):
    __slots__ = ("id", "url")
    ID_FIELD_NUMBER: _ClassVar[int]
    URL_FIELD_NUMBER: _ClassVar[int]
    id: str
    url: str
    def __init__(self, id: _Optional[str] = ..., url: _Optional[str] = ...) -> None: ...

class Forward(_message.Message):
    __slots__ = ("proposal_id", "command")
    PROPOSAL_ID_FIELD_NUMBER: _ClassVar[int]
    COMMAND_FIELD_NUMBER: _ClassVar[int]
    proposal_id: bytes
    command: bytes
    def __init__(self, proposal_id: _Optional[bytes] = ..., command: _Optional[bytes] = ...) -> None: ...

class ForwardResponse(_message.Message):
    __slots__ = ("proposal_id", "result", "term", "index")
    class Result(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        UNSPECIFIED: _ClassVar[ForwardResponse.Result]
        ACCEPTED: _ClassVar[ForwardResponse.Result]
        BUSY: _ClassVar[ForwardResponse.Result]
        TRANSFERRING: _ClassVar[ForwardResponse.Result]
        TOO_LARGE: _ClassVar[ForwardResponse.Result]
        NOT_LEADER: _ClassVar[ForwardResponse.Result]
        LOCKED: _ClassVar[ForwardResponse.Result]
    UNSPECIFIED: ForwardResponse.Result
    ACCEPTED: ForwardResponse.Result
    BUSY: ForwardResponse.Result
    TRANSFERRING: ForwardResponse.Result
    TOO_LARGE: ForwardResponse.Result
    NOT_LEADER: ForwardResponse.Result
    LOCKED: ForwardResponse.Result
    PROPOSAL_ID_FIELD_NUMBER: _ClassVar[int]
    RESULT_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    proposal_id: bytes
    result: ForwardResponse.Result
    term: int
    index: int
    def __init__(self, proposal_id: _Optional[bytes] = ..., result: _Optional[_Union[ForwardResponse.Result, str]] = ..., term: _Optional[int] = ..., index: _Optional[int] = ...) -> None: ...

class LockMessage(_message.Message):
    __slots__ = ("token", "kind", "index", "hold_limit_ms", "rows", "request_number", "wait_policy", "unavailable_positions", "released_up_to", "holder", "held_ms", "may_lock_rows_locally", "locked_tables", "holds_other_write_lock", "yields_promptly", "release_after", "holds_yielded_rows", "holder_waits_for_rows", "is_renewal", "keeps_rows", "holds_later_rows", "previous_token")
    class Kind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        UNSPECIFIED: _ClassVar[LockMessage.Kind]
        ACQUIRE: _ClassVar[LockMessage.Kind]
        GRANTED: _ClassVar[LockMessage.Kind]
        HOLD: _ClassVar[LockMessage.Kind]
        END: _ClassVar[LockMessage.Kind]
        WAITING: _ClassVar[LockMessage.Kind]
        DENIED: _ClassVar[LockMessage.Kind]
        GIVE_UP: _ClassVar[LockMessage.Kind]
        RECLAIM: _ClassVar[LockMessage.Kind]
        LOST: _ClassVar[LockMessage.Kind]
        WANTED: _ClassVar[LockMessage.Kind]
        READY: _ClassVar[LockMessage.Kind]
        WELCOME: _ClassVar[LockMessage.Kind]
        DRAIN: _ClassVar[LockMessage.Kind]
        DRAINING: _ClassVar[LockMessage.Kind]
        ROWS_TAKEN: _ClassVar[LockMessage.Kind]
    UNSPECIFIED: LockMessage.Kind
    ACQUIRE: LockMessage.Kind
    GRANTED: LockMessage.Kind
    HOLD: LockMessage.Kind
    END: LockMessage.Kind
    WAITING: LockMessage.Kind
    DENIED: LockMessage.Kind
    GIVE_UP: LockMessage.Kind
    RECLAIM: LockMessage.Kind
    LOST: LockMessage.Kind
    WANTED: LockMessage.Kind
    READY: LockMessage.Kind
    WELCOME: LockMessage.Kind
    DRAIN: LockMessage.Kind
    DRAINING: LockMessage.Kind
    ROWS_TAKEN: LockMessage.Kind
    class WaitPolicy(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        WAIT: _ClassVar[LockMessage.WaitPolicy]
        NOWAIT: _ClassVar[LockMessage.WaitPolicy]
        SKIP: _ClassVar[LockMessage.WaitPolicy]
    WAIT: LockMessage.WaitPolicy
    NOWAIT: LockMessage.WaitPolicy
    SKIP: LockMessage.WaitPolicy
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    HOLD_LIMIT_MS_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    REQUEST_NUMBER_FIELD_NUMBER: _ClassVar[int]
    WAIT_POLICY_FIELD_NUMBER: _ClassVar[int]
    UNAVAILABLE_POSITIONS_FIELD_NUMBER: _ClassVar[int]
    RELEASED_UP_TO_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    HELD_MS_FIELD_NUMBER: _ClassVar[int]
    MAY_LOCK_ROWS_LOCALLY_FIELD_NUMBER: _ClassVar[int]
    LOCKED_TABLES_FIELD_NUMBER: _ClassVar[int]
    HOLDS_OTHER_WRITE_LOCK_FIELD_NUMBER: _ClassVar[int]
    YIELDS_PROMPTLY_FIELD_NUMBER: _ClassVar[int]
    RELEASE_AFTER_FIELD_NUMBER: _ClassVar[int]
    HOLDS_YIELDED_ROWS_FIELD_NUMBER: _ClassVar[int]
    HOLDER_WAITS_FOR_ROWS_FIELD_NUMBER: _ClassVar[int]
    IS_RENEWAL_FIELD_NUMBER: _ClassVar[int]
    KEEPS_ROWS_FIELD_NUMBER: _ClassVar[int]
    HOLDS_LATER_ROWS_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_TOKEN_FIELD_NUMBER: _ClassVar[int]
    token: bytes
    kind: LockMessage.Kind
    index: int
    hold_limit_ms: int
    rows: bytes
    request_number: int
    wait_policy: LockMessage.WaitPolicy
    unavailable_positions: _containers.RepeatedScalarFieldContainer[int]
    released_up_to: int
    holder: str
    held_ms: int
    may_lock_rows_locally: bool
    locked_tables: _containers.RepeatedScalarFieldContainer[str]
    holds_other_write_lock: bool
    yields_promptly: bool
    release_after: _containers.RepeatedScalarFieldContainer[bytes]
    holds_yielded_rows: bool
    holder_waits_for_rows: bool
    is_renewal: bool
    keeps_rows: bool
    holds_later_rows: bool
    previous_token: bytes
    def __init__(self, token: _Optional[bytes] = ..., kind: _Optional[_Union[LockMessage.Kind, str]] = ..., index: _Optional[int] = ..., hold_limit_ms: _Optional[int] = ..., rows: _Optional[bytes] = ..., request_number: _Optional[int] = ..., wait_policy: _Optional[_Union[LockMessage.WaitPolicy, str]] = ..., unavailable_positions: _Optional[_Iterable[int]] = ..., released_up_to: _Optional[int] = ..., holder: _Optional[str] = ..., held_ms: _Optional[int] = ..., may_lock_rows_locally: bool = ..., locked_tables: _Optional[_Iterable[str]] = ..., holds_other_write_lock: bool = ..., yields_promptly: bool = ..., release_after: _Optional[_Iterable[bytes]] = ..., holds_yielded_rows: bool = ..., holder_waits_for_rows: bool = ..., is_renewal: bool = ..., keeps_rows: bool = ..., holds_later_rows: bool = ..., previous_token: _Optional[bytes] = ...) -> None: ...

class CallEnvelope(_message.Message):
    __slots__ = ("name", "offset", "size", "digest", "meta", "data", "index_min", "error", "until_ms", "compared", "resync", "reject", "history", "finding")
    NAME_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    META_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    INDEX_MIN_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    COMPARED_FIELD_NUMBER: _ClassVar[int]
    RESYNC_FIELD_NUMBER: _ClassVar[int]
    REJECT_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    FINDING_FIELD_NUMBER: _ClassVar[int]
    name: bytes
    offset: int
    size: int
    digest: bytes
    meta: bytes
    data: bytes
    index_min: int
    error: str
    until_ms: int
    compared: int
    resync: bool
    reject: StuckEntry
    history: History
    finding: str
    def __init__(self, name: _Optional[bytes] = ..., offset: _Optional[int] = ..., size: _Optional[int] = ..., digest: _Optional[bytes] = ..., meta: _Optional[bytes] = ..., data: _Optional[bytes] = ..., index_min: _Optional[int] = ..., error: _Optional[str] = ..., until_ms: _Optional[int] = ..., compared: _Optional[int] = ..., resync: bool = ..., reject: _Optional[_Union[StuckEntry, _Mapping]] = ..., history: _Optional[_Union[History, _Mapping]] = ..., finding: _Optional[str] = ...) -> None: ...

class StuckEntry(_message.Message):
    __slots__ = ("index", "progress", "is_first_attempt", "promised_until_ms", "lost", "reason", "is_response", "has_restarted", "restarted")
    class Progress(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        BEHIND: _ClassVar[StuckEntry.Progress]
        APPLYING: _ClassVar[StuckEntry.Progress]
        FAILED: _ClassVar[StuckEntry.Progress]
        APPLIED: _ClassVar[StuckEntry.Progress]
    BEHIND: StuckEntry.Progress
    APPLYING: StuckEntry.Progress
    FAILED: StuckEntry.Progress
    APPLIED: StuckEntry.Progress
    INDEX_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    IS_FIRST_ATTEMPT_FIELD_NUMBER: _ClassVar[int]
    PROMISED_UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    IS_RESPONSE_FIELD_NUMBER: _ClassVar[int]
    HAS_RESTARTED_FIELD_NUMBER: _ClassVar[int]
    RESTARTED_FIELD_NUMBER: _ClassVar[int]
    index: int
    progress: StuckEntry.Progress
    is_first_attempt: bool
    promised_until_ms: int
    lost: _containers.RepeatedScalarFieldContainer[str]
    reason: str
    is_response: bool
    has_restarted: bool
    restarted: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, index: _Optional[int] = ..., progress: _Optional[_Union[StuckEntry.Progress, str]] = ..., is_first_attempt: bool = ..., promised_until_ms: _Optional[int] = ..., lost: _Optional[_Iterable[str]] = ..., reason: _Optional[str] = ..., is_response: bool = ..., has_restarted: bool = ..., restarted: _Optional[_Iterable[str]] = ...) -> None: ...

class MemberInfo(_message.Message):
    __slots__ = ("term", "last_index", "members", "format_version", "held", "url", "timer_delay_s", "is_late", "long_row_lock")
    TERM_FIELD_NUMBER: _ClassVar[int]
    LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    FORMAT_VERSION_FIELD_NUMBER: _ClassVar[int]
    HELD_FIELD_NUMBER: _ClassVar[int]
    URL_FIELD_NUMBER: _ClassVar[int]
    TIMER_DELAY_S_FIELD_NUMBER: _ClassVar[int]
    IS_LATE_FIELD_NUMBER: _ClassVar[int]
    LONG_ROW_LOCK_FIELD_NUMBER: _ClassVar[int]
    term: int
    last_index: int
    members: _containers.RepeatedCompositeFieldContainer[MemberProgress]
    format_version: int
    held: int
    url: str
    timer_delay_s: float
    is_late: bool
    long_row_lock: str
    def __init__(self, term: _Optional[int] = ..., last_index: _Optional[int] = ..., members: _Optional[_Iterable[_Union[MemberProgress, _Mapping]]] = ..., format_version: _Optional[int] = ..., held: _Optional[int] = ..., url: _Optional[str] = ..., timer_delay_s: _Optional[float] = ..., is_late: bool = ..., long_row_lock: _Optional[str] = ...) -> None: ...

class MemberProgress(_message.Message):
    __slots__ = ("id", "match_index", "last_contact_ms", "snapshot_index_min")
    ID_FIELD_NUMBER: _ClassVar[int]
    MATCH_INDEX_FIELD_NUMBER: _ClassVar[int]
    LAST_CONTACT_MS_FIELD_NUMBER: _ClassVar[int]
    SNAPSHOT_INDEX_MIN_FIELD_NUMBER: _ClassVar[int]
    id: str
    match_index: int
    last_contact_ms: int
    snapshot_index_min: int
    def __init__(self, id: _Optional[str] = ..., match_index: _Optional[int] = ..., last_contact_ms: _Optional[int] = ..., snapshot_index_min: _Optional[int] = ...) -> None: ...

class MemberReport(_message.Message):
    __slots__ = ("state", "reason", "state_s", "problems", "role", "term", "commit_index", "applied_index", "uptime_s", "versions", "database_bytes", "log_bytes", "free_bytes", "sent_s", "echo_s", "silent_ms", "audit_trail_digest", "audit_trail", "reason_code", "replicas", "wall_s", "history", "diverged_at", "compared_index", "checks", "spare_memory_bytes", "is_serving")
    class Problem(_message.Message):
        __slots__ = ("text", "next_step", "code")
        TEXT_FIELD_NUMBER: _ClassVar[int]
        NEXT_STEP_FIELD_NUMBER: _ClassVar[int]
        CODE_FIELD_NUMBER: _ClassVar[int]
        text: str
        next_step: str
        code: str
        def __init__(self, text: _Optional[str] = ..., next_step: _Optional[str] = ..., code: _Optional[str] = ...) -> None: ...
    class VersionsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class SilentMsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    STATE_S_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    COMMIT_INDEX_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    UPTIME_S_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    DATABASE_BYTES_FIELD_NUMBER: _ClassVar[int]
    LOG_BYTES_FIELD_NUMBER: _ClassVar[int]
    FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    SENT_S_FIELD_NUMBER: _ClassVar[int]
    ECHO_S_FIELD_NUMBER: _ClassVar[int]
    SILENT_MS_FIELD_NUMBER: _ClassVar[int]
    AUDIT_TRAIL_DIGEST_FIELD_NUMBER: _ClassVar[int]
    AUDIT_TRAIL_FIELD_NUMBER: _ClassVar[int]
    REASON_CODE_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    WALL_S_FIELD_NUMBER: _ClassVar[int]
    HISTORY_FIELD_NUMBER: _ClassVar[int]
    DIVERGED_AT_FIELD_NUMBER: _ClassVar[int]
    COMPARED_INDEX_FIELD_NUMBER: _ClassVar[int]
    CHECKS_FIELD_NUMBER: _ClassVar[int]
    SPARE_MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    IS_SERVING_FIELD_NUMBER: _ClassVar[int]
    state: str
    reason: str
    state_s: float
    problems: _containers.RepeatedCompositeFieldContainer[MemberReport.Problem]
    role: str
    term: int
    commit_index: int
    applied_index: int
    uptime_s: float
    versions: _containers.ScalarMap[str, str]
    database_bytes: int
    log_bytes: int
    free_bytes: int
    sent_s: float
    echo_s: float
    silent_ms: _containers.ScalarMap[str, int]
    audit_trail_digest: int
    audit_trail: AuditTrail
    reason_code: str
    replicas: bytes
    wall_s: float
    history: History
    diverged_at: int
    compared_index: int
    checks: bytes
    spare_memory_bytes: int
    is_serving: bool
    def __init__(self, state: _Optional[str] = ..., reason: _Optional[str] = ..., state_s: _Optional[float] = ..., problems: _Optional[_Iterable[_Union[MemberReport.Problem, _Mapping]]] = ..., role: _Optional[str] = ..., term: _Optional[int] = ..., commit_index: _Optional[int] = ..., applied_index: _Optional[int] = ..., uptime_s: _Optional[float] = ..., versions: _Optional[_Mapping[str, str]] = ..., database_bytes: _Optional[int] = ..., log_bytes: _Optional[int] = ..., free_bytes: _Optional[int] = ..., sent_s: _Optional[float] = ..., echo_s: _Optional[float] = ..., silent_ms: _Optional[_Mapping[str, int]] = ..., audit_trail_digest: _Optional[int] = ..., audit_trail: _Optional[_Union[AuditTrail, _Mapping]] = ..., reason_code: _Optional[str] = ..., replicas: _Optional[bytes] = ..., wall_s: _Optional[float] = ..., history: _Optional[_Union[History, _Mapping]] = ..., diverged_at: _Optional[int] = ..., compared_index: _Optional[int] = ..., checks: _Optional[bytes] = ..., spare_memory_bytes: _Optional[int] = ..., is_serving: bool = ...) -> None: ...

class History(_message.Message):
    __slots__ = ("terms", "last_index")
    class Term(_message.Message):
        __slots__ = ("index", "term", "time_ms")
        INDEX_FIELD_NUMBER: _ClassVar[int]
        TERM_FIELD_NUMBER: _ClassVar[int]
        TIME_MS_FIELD_NUMBER: _ClassVar[int]
        index: int
        term: int
        time_ms: int
        def __init__(self, index: _Optional[int] = ..., term: _Optional[int] = ..., time_ms: _Optional[int] = ...) -> None: ...
    TERMS_FIELD_NUMBER: _ClassVar[int]
    LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
    terms: _containers.RepeatedCompositeFieldContainer[History.Term]
    last_index: int
    def __init__(self, terms: _Optional[_Iterable[_Union[History.Term, _Mapping]]] = ..., last_index: _Optional[int] = ...) -> None: ...

class AuditTrail(_message.Message):
    __slots__ = ("events",)
    class Event(_message.Message):
        __slots__ = ("key", "time", "kind", "node", "text", "asked_by")
        KEY_FIELD_NUMBER: _ClassVar[int]
        TIME_FIELD_NUMBER: _ClassVar[int]
        KIND_FIELD_NUMBER: _ClassVar[int]
        NODE_FIELD_NUMBER: _ClassVar[int]
        TEXT_FIELD_NUMBER: _ClassVar[int]
        ASKED_BY_FIELD_NUMBER: _ClassVar[int]
        key: str
        time: float
        kind: str
        node: str
        text: str
        asked_by: str
        def __init__(self, key: _Optional[str] = ..., time: _Optional[float] = ..., kind: _Optional[str] = ..., node: _Optional[str] = ..., text: _Optional[str] = ..., asked_by: _Optional[str] = ...) -> None: ...
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    events: _containers.RepeatedCompositeFieldContainer[AuditTrail.Event]
    def __init__(self, events: _Optional[_Iterable[_Union[AuditTrail.Event, _Mapping]]] = ...) -> None: ...

class Join(_message.Message):
    __slots__ = ("url", "observer", "index", "versions", "format_version", "replaces", "process", "is_empty")
    class VersionsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    URL_FIELD_NUMBER: _ClassVar[int]
    OBSERVER_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    FORMAT_VERSION_FIELD_NUMBER: _ClassVar[int]
    REPLACES_FIELD_NUMBER: _ClassVar[int]
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    IS_EMPTY_FIELD_NUMBER: _ClassVar[int]
    url: str
    observer: bool
    index: int
    versions: _containers.ScalarMap[str, str]
    format_version: int
    replaces: bytes
    process: str
    is_empty: bool
    def __init__(self, url: _Optional[str] = ..., observer: bool = ..., index: _Optional[int] = ..., versions: _Optional[_Mapping[str, str]] = ..., format_version: _Optional[int] = ..., replaces: _Optional[bytes] = ..., process: _Optional[str] = ..., is_empty: bool = ...) -> None: ...

class Fragment(_message.Message):
    __slots__ = ("digest", "offset", "size", "data", "received")
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_FIELD_NUMBER: _ClassVar[int]
    digest: bytes
    offset: int
    size: int
    data: bytes
    received: int
    def __init__(self, digest: _Optional[bytes] = ..., offset: _Optional[int] = ..., size: _Optional[int] = ..., data: _Optional[bytes] = ..., received: _Optional[int] = ...) -> None: ...
