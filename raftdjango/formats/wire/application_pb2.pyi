from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Request(_message.Message):
    __slots__ = ("sequence", "timeout_ms", "hello", "propose", "refresh", "get_status", "lock", "unlock", "keep_lock", "wait_for_changes", "get_entries", "lock_events")
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    HELLO_FIELD_NUMBER: _ClassVar[int]
    PROPOSE_FIELD_NUMBER: _ClassVar[int]
    REFRESH_FIELD_NUMBER: _ClassVar[int]
    GET_STATUS_FIELD_NUMBER: _ClassVar[int]
    LOCK_FIELD_NUMBER: _ClassVar[int]
    UNLOCK_FIELD_NUMBER: _ClassVar[int]
    KEEP_LOCK_FIELD_NUMBER: _ClassVar[int]
    WAIT_FOR_CHANGES_FIELD_NUMBER: _ClassVar[int]
    GET_ENTRIES_FIELD_NUMBER: _ClassVar[int]
    LOCK_EVENTS_FIELD_NUMBER: _ClassVar[int]
    sequence: int
    timeout_ms: int
    hello: Hello
    propose: Propose
    refresh: Refresh
    get_status: GetStatus
    lock: LockRequest
    unlock: Unlock
    keep_lock: KeepLock
    wait_for_changes: WaitForChanges
    get_entries: GetEntries
    lock_events: _containers.RepeatedCompositeFieldContainer[LockEvent]
    def __init__(self, sequence: _Optional[int] = ..., timeout_ms: _Optional[int] = ..., hello: _Optional[_Union[Hello, _Mapping]] = ..., propose: _Optional[_Union[Propose, _Mapping]] = ..., refresh: _Optional[_Union[Refresh, _Mapping]] = ..., get_status: _Optional[_Union[GetStatus, _Mapping]] = ..., lock: _Optional[_Union[LockRequest, _Mapping]] = ..., unlock: _Optional[_Union[Unlock, _Mapping]] = ..., keep_lock: _Optional[_Union[KeepLock, _Mapping]] = ..., wait_for_changes: _Optional[_Union[WaitForChanges, _Mapping]] = ..., get_entries: _Optional[_Union[GetEntries, _Mapping]] = ..., lock_events: _Optional[_Iterable[_Union[LockEvent, _Mapping]]] = ...) -> None: ...

class LockEvent(_message.Message):
    __slots__ = ("caller", "event", "idle_ms", "idle_line", "idle_line_ms", "rejected_requests")
    class Event(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        NONE: _ClassVar[LockEvent.Event]
        LOST_IDLE: _ClassVar[LockEvent.Event]
        LOST_BUSY: _ClassVar[LockEvent.Event]
        LOST_WAITING: _ClassVar[LockEvent.Event]
        LOST_OUTAGE: _ClassVar[LockEvent.Event]
        CONFLICT_DEFERRED: _ClassVar[LockEvent.Event]
        CONFLICT_NO_MODE: _ClassVar[LockEvent.Event]
        CONFLICT_IMMEDIATE: _ClassVar[LockEvent.Event]
        CONFLICT_OUTAGE: _ClassVar[LockEvent.Event]
        CONFLICT_TOO_LONG: _ClassVar[LockEvent.Event]
        CONFLICT_LOCAL_FILE: _ClassVar[LockEvent.Event]
        GAVE_UP: _ClassVar[LockEvent.Event]
        CONFLICT_YIELDED: _ClassVar[LockEvent.Event]
    NONE: LockEvent.Event
    LOST_IDLE: LockEvent.Event
    LOST_BUSY: LockEvent.Event
    LOST_WAITING: LockEvent.Event
    LOST_OUTAGE: LockEvent.Event
    CONFLICT_DEFERRED: LockEvent.Event
    CONFLICT_NO_MODE: LockEvent.Event
    CONFLICT_IMMEDIATE: LockEvent.Event
    CONFLICT_OUTAGE: LockEvent.Event
    CONFLICT_TOO_LONG: LockEvent.Event
    CONFLICT_LOCAL_FILE: LockEvent.Event
    GAVE_UP: LockEvent.Event
    CONFLICT_YIELDED: LockEvent.Event
    CALLER_FIELD_NUMBER: _ClassVar[int]
    EVENT_FIELD_NUMBER: _ClassVar[int]
    IDLE_MS_FIELD_NUMBER: _ClassVar[int]
    IDLE_LINE_FIELD_NUMBER: _ClassVar[int]
    IDLE_LINE_MS_FIELD_NUMBER: _ClassVar[int]
    REJECTED_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    caller: str
    event: LockEvent.Event
    idle_ms: int
    idle_line: str
    idle_line_ms: int
    rejected_requests: int
    def __init__(self, caller: _Optional[str] = ..., event: _Optional[_Union[LockEvent.Event, str]] = ..., idle_ms: _Optional[int] = ..., idle_line: _Optional[str] = ..., idle_line_ms: _Optional[int] = ..., rejected_requests: _Optional[int] = ...) -> None: ...

class Hello(_message.Message):
    __slots__ = ("version", "group", "database", "cluster_id", "release")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    DATABASE_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    version: int
    group: str
    database: str
    cluster_id: bytes
    release: str
    def __init__(self, version: _Optional[int] = ..., group: _Optional[str] = ..., database: _Optional[str] = ..., cluster_id: _Optional[bytes] = ..., release: _Optional[str] = ...) -> None: ...

class Propose(_message.Message):
    __slots__ = ("proposal_id", "command", "fail_if_locked", "wait_while_applying", "holds_rows")
    PROPOSAL_ID_FIELD_NUMBER: _ClassVar[int]
    COMMAND_FIELD_NUMBER: _ClassVar[int]
    FAIL_IF_LOCKED_FIELD_NUMBER: _ClassVar[int]
    WAIT_WHILE_APPLYING_FIELD_NUMBER: _ClassVar[int]
    HOLDS_ROWS_FIELD_NUMBER: _ClassVar[int]
    proposal_id: bytes
    command: bytes
    fail_if_locked: bool
    wait_while_applying: bool
    holds_rows: bool
    def __init__(self, proposal_id: _Optional[bytes] = ..., command: _Optional[bytes] = ..., fail_if_locked: bool = ..., wait_while_applying: bool = ..., holds_rows: bool = ...) -> None: ...

class Refresh(_message.Message):
    __slots__ = ("by_entry", "may_skip_migration")
    BY_ENTRY_FIELD_NUMBER: _ClassVar[int]
    MAY_SKIP_MIGRATION_FIELD_NUMBER: _ClassVar[int]
    by_entry: bool
    may_skip_migration: bool
    def __init__(self, by_entry: bool = ..., may_skip_migration: bool = ...) -> None: ...

class GetStatus(_message.Message):
    __slots__ = ("activity", "of_member", "readiness")
    ACTIVITY_FIELD_NUMBER: _ClassVar[int]
    OF_MEMBER_FIELD_NUMBER: _ClassVar[int]
    READINESS_FIELD_NUMBER: _ClassVar[int]
    activity: bool
    of_member: bool
    readiness: bool
    def __init__(self, activity: bool = ..., of_member: bool = ..., readiness: bool = ...) -> None: ...

class LockRequest(_message.Message):
    __slots__ = ("proposal_id", "hold_limit_ms", "rows", "wait_policy", "skip_apply_wait", "stall_timeout_ms", "optional", "keep_alive_timeout_ms", "holder", "caller", "holds_other_write_lock", "yields_promptly", "holds_yielded_rows", "queued_ms", "sleeper_count", "holds_other_locks", "holds_later_rows", "holds_rows")
    PROPOSAL_ID_FIELD_NUMBER: _ClassVar[int]
    HOLD_LIMIT_MS_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    WAIT_POLICY_FIELD_NUMBER: _ClassVar[int]
    SKIP_APPLY_WAIT_FIELD_NUMBER: _ClassVar[int]
    STALL_TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    OPTIONAL_FIELD_NUMBER: _ClassVar[int]
    KEEP_ALIVE_TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    HOLDER_FIELD_NUMBER: _ClassVar[int]
    CALLER_FIELD_NUMBER: _ClassVar[int]
    HOLDS_OTHER_WRITE_LOCK_FIELD_NUMBER: _ClassVar[int]
    YIELDS_PROMPTLY_FIELD_NUMBER: _ClassVar[int]
    HOLDS_YIELDED_ROWS_FIELD_NUMBER: _ClassVar[int]
    QUEUED_MS_FIELD_NUMBER: _ClassVar[int]
    SLEEPER_COUNT_FIELD_NUMBER: _ClassVar[int]
    HOLDS_OTHER_LOCKS_FIELD_NUMBER: _ClassVar[int]
    HOLDS_LATER_ROWS_FIELD_NUMBER: _ClassVar[int]
    HOLDS_ROWS_FIELD_NUMBER: _ClassVar[int]
    proposal_id: bytes
    hold_limit_ms: int
    rows: bytes
    wait_policy: int
    skip_apply_wait: bool
    stall_timeout_ms: int
    optional: bool
    keep_alive_timeout_ms: int
    holder: str
    caller: str
    holds_other_write_lock: bool
    yields_promptly: bool
    holds_yielded_rows: bool
    queued_ms: int
    sleeper_count: int
    holds_other_locks: bool
    holds_later_rows: bool
    holds_rows: bool
    def __init__(self, proposal_id: _Optional[bytes] = ..., hold_limit_ms: _Optional[int] = ..., rows: _Optional[bytes] = ..., wait_policy: _Optional[int] = ..., skip_apply_wait: bool = ..., stall_timeout_ms: _Optional[int] = ..., optional: bool = ..., keep_alive_timeout_ms: _Optional[int] = ..., holder: _Optional[str] = ..., caller: _Optional[str] = ..., holds_other_write_lock: bool = ..., yields_promptly: bool = ..., holds_yielded_rows: bool = ..., queued_ms: _Optional[int] = ..., sleeper_count: _Optional[int] = ..., holds_other_locks: bool = ..., holds_later_rows: bool = ..., holds_rows: bool = ...) -> None: ...

class Unlock(_message.Message):
    __slots__ = ("proposal_id", "keep_rows")
    PROPOSAL_ID_FIELD_NUMBER: _ClassVar[int]
    KEEP_ROWS_FIELD_NUMBER: _ClassVar[int]
    proposal_id: bytes
    keep_rows: bool
    def __init__(self, proposal_id: _Optional[bytes] = ..., keep_rows: bool = ...) -> None: ...

class KeepLock(_message.Message):
    __slots__ = ("proposal_id", "release_after", "waits_for_rows", "rows", "previous_proposal_id")
    PROPOSAL_ID_FIELD_NUMBER: _ClassVar[int]
    RELEASE_AFTER_FIELD_NUMBER: _ClassVar[int]
    WAITS_FOR_ROWS_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_PROPOSAL_ID_FIELD_NUMBER: _ClassVar[int]
    proposal_id: bytes
    release_after: _containers.RepeatedScalarFieldContainer[bytes]
    waits_for_rows: bool
    rows: bytes
    previous_proposal_id: bytes
    def __init__(self, proposal_id: _Optional[bytes] = ..., release_after: _Optional[_Iterable[bytes]] = ..., waits_for_rows: bool = ..., rows: _Optional[bytes] = ..., previous_proposal_id: _Optional[bytes] = ...) -> None: ...

class WaitForChanges(_message.Message):
    __slots__ = ("tables",)
    TABLES_FIELD_NUMBER: _ClassVar[int]
    tables: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, tables: _Optional[_Iterable[str]] = ...) -> None: ...

class GetEntries(_message.Message):
    __slots__ = ("after",)
    AFTER_FIELD_NUMBER: _ClassVar[int]
    after: int
    def __init__(self, after: _Optional[int] = ...) -> None: ...

class Response(_message.Message):
    __slots__ = ("sequence", "cluster_time_ms", "welcome", "outcome", "refreshed", "status", "error", "lock_state", "applying", "tables_changed", "entries", "format_version", "time_may_lag")
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_TIME_MS_FIELD_NUMBER: _ClassVar[int]
    WELCOME_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    REFRESHED_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    LOCK_STATE_FIELD_NUMBER: _ClassVar[int]
    APPLYING_FIELD_NUMBER: _ClassVar[int]
    TABLES_CHANGED_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    FORMAT_VERSION_FIELD_NUMBER: _ClassVar[int]
    TIME_MAY_LAG_FIELD_NUMBER: _ClassVar[int]
    sequence: int
    cluster_time_ms: int
    welcome: Welcome
    outcome: Outcome
    refreshed: Refreshed
    status: Status
    error: ErrorResponse
    lock_state: LockState
    applying: Applying
    tables_changed: TablesChanged
    entries: bytes
    format_version: int
    time_may_lag: bool
    def __init__(self, sequence: _Optional[int] = ..., cluster_time_ms: _Optional[int] = ..., welcome: _Optional[_Union[Welcome, _Mapping]] = ..., outcome: _Optional[_Union[Outcome, _Mapping]] = ..., refreshed: _Optional[_Union[Refreshed, _Mapping]] = ..., status: _Optional[_Union[Status, _Mapping]] = ..., error: _Optional[_Union[ErrorResponse, _Mapping]] = ..., lock_state: _Optional[_Union[LockState, _Mapping]] = ..., applying: _Optional[_Union[Applying, _Mapping]] = ..., tables_changed: _Optional[_Union[TablesChanged, _Mapping]] = ..., entries: _Optional[bytes] = ..., format_version: _Optional[int] = ..., time_may_lag: bool = ...) -> None: ...

class Welcome(_message.Message):
    __slots__ = ("cluster_id", "node_id", "transaction_bytes_max", "release")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_ID_FIELD_NUMBER: _ClassVar[int]
    TRANSACTION_BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    node_id: str
    transaction_bytes_max: int
    release: str
    def __init__(self, cluster_id: _Optional[bytes] = ..., node_id: _Optional[str] = ..., transaction_bytes_max: _Optional[int] = ..., release: _Optional[str] = ...) -> None: ...

class Outcome(_message.Message):
    __slots__ = ("apply_result", "log_index", "winner_index")
    APPLY_RESULT_FIELD_NUMBER: _ClassVar[int]
    LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    WINNER_INDEX_FIELD_NUMBER: _ClassVar[int]
    apply_result: bytes
    log_index: int
    winner_index: int
    def __init__(self, apply_result: _Optional[bytes] = ..., log_index: _Optional[int] = ..., winner_index: _Optional[int] = ...) -> None: ...

class Applying(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class TablesChanged(_message.Message):
    __slots__ = ("tables",)
    TABLES_FIELD_NUMBER: _ClassVar[int]
    tables: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, tables: _Optional[_Iterable[str]] = ...) -> None: ...

class Refreshed(_message.Message):
    __slots__ = ("applied_index",)
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    applied_index: int
    def __init__(self, applied_index: _Optional[int] = ...) -> None: ...

class Status(_message.Message):
    __slots__ = ("json",)
    JSON_FIELD_NUMBER: _ClassVar[int]
    json: str
    def __init__(self, json: _Optional[str] = ...) -> None: ...

class LockState(_message.Message):
    __slots__ = ("granted", "index", "unavailable_positions", "waiting", "should_yield", "reason", "stopping", "locked_tables", "waiter_holds_other_write_lock", "waiter_holds_yielded_rows", "applied_index", "expected_wait_s", "holder_waits_for_rows", "row_grant_count", "denied", "blocks_applier", "is_proof")
    GRANTED_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    UNAVAILABLE_POSITIONS_FIELD_NUMBER: _ClassVar[int]
    WAITING_FIELD_NUMBER: _ClassVar[int]
    SHOULD_YIELD_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    STOPPING_FIELD_NUMBER: _ClassVar[int]
    LOCKED_TABLES_FIELD_NUMBER: _ClassVar[int]
    WAITER_HOLDS_OTHER_WRITE_LOCK_FIELD_NUMBER: _ClassVar[int]
    WAITER_HOLDS_YIELDED_ROWS_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_WAIT_S_FIELD_NUMBER: _ClassVar[int]
    HOLDER_WAITS_FOR_ROWS_FIELD_NUMBER: _ClassVar[int]
    ROW_GRANT_COUNT_FIELD_NUMBER: _ClassVar[int]
    DENIED_FIELD_NUMBER: _ClassVar[int]
    BLOCKS_APPLIER_FIELD_NUMBER: _ClassVar[int]
    IS_PROOF_FIELD_NUMBER: _ClassVar[int]
    granted: bool
    index: int
    unavailable_positions: _containers.RepeatedScalarFieldContainer[int]
    waiting: bool
    should_yield: bool
    reason: str
    stopping: bool
    locked_tables: _containers.RepeatedScalarFieldContainer[str]
    waiter_holds_other_write_lock: bool
    waiter_holds_yielded_rows: bool
    applied_index: int
    expected_wait_s: float
    holder_waits_for_rows: bool
    row_grant_count: int
    denied: bool
    blocks_applier: bool
    is_proof: bool
    def __init__(self, granted: bool = ..., index: _Optional[int] = ..., unavailable_positions: _Optional[_Iterable[int]] = ..., waiting: bool = ..., should_yield: bool = ..., reason: _Optional[str] = ..., stopping: bool = ..., locked_tables: _Optional[_Iterable[str]] = ..., waiter_holds_other_write_lock: bool = ..., waiter_holds_yielded_rows: bool = ..., applied_index: _Optional[int] = ..., expected_wait_s: _Optional[float] = ..., holder_waits_for_rows: bool = ..., row_grant_count: _Optional[int] = ..., denied: bool = ..., blocks_applier: bool = ..., is_proof: bool = ...) -> None: ...

class ErrorResponse(_message.Message):
    __slots__ = ("reason", "message")
    class Reason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        UNSPECIFIED: _ClassVar[ErrorResponse.Reason]
        UNAVAILABLE: _ClassVar[ErrorResponse.Reason]
        UNCERTAIN: _ClassVar[ErrorResponse.Reason]
        TOO_LARGE: _ClassVar[ErrorResponse.Reason]
        WRONG_DATABASE: _ClassVar[ErrorResponse.Reason]
        BUSY: _ClassVar[ErrorResponse.Reason]
        STOPPING: _ClassVar[ErrorResponse.Reason]
        MALFORMED: _ClassVar[ErrorResponse.Reason]
        STOPPED_APPLYING: _ClassVar[ErrorResponse.Reason]
        NOT_POSSIBLE: _ClassVar[ErrorResponse.Reason]
        LOCKED: _ClassVar[ErrorResponse.Reason]
    UNSPECIFIED: ErrorResponse.Reason
    UNAVAILABLE: ErrorResponse.Reason
    UNCERTAIN: ErrorResponse.Reason
    TOO_LARGE: ErrorResponse.Reason
    WRONG_DATABASE: ErrorResponse.Reason
    BUSY: ErrorResponse.Reason
    STOPPING: ErrorResponse.Reason
    MALFORMED: ErrorResponse.Reason
    STOPPED_APPLYING: ErrorResponse.Reason
    NOT_POSSIBLE: ErrorResponse.Reason
    LOCKED: ErrorResponse.Reason
    REASON_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    reason: ErrorResponse.Reason
    message: str
    def __init__(self, reason: _Optional[_Union[ErrorResponse.Reason, str]] = ..., message: _Optional[str] = ...) -> None: ...
