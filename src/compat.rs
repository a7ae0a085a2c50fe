//! The public Rust items of earlier releases that have since been renamed, moved or replaced.
//!
//! They are hidden and deprecated, and nothing else in this crate uses them. `tests/compat/` checks
//! that programs written against those releases still compile.

#![allow(deprecated, reason = "the items refer to each other")]
#![allow(
    clippy::boxed_local,
    clippy::large_enum_variant,
    clippy::too_many_arguments,
    clippy::useless_conversion,
    reason = "the released signatures are fixed"
)]

/// Re-exports of current items under the module paths of earlier releases. `lib.rs`, `api` and
/// `backup` each re-export their part of this module.
pub mod paths {
    pub use quorate_engine::biased_select;
    pub mod api_items {
        #[deprecated]
        pub mod caller {
            pub use crate::api::admission::authentication::{
                CertificateName, Credentials, admit, caller_of,
            };
        }
        #[deprecated]
        pub mod checks {
            pub use crate::api::health_checks::{
                CheckCounts, CheckResponse as Verdict, Checks, HealthCounts as Found, Query,
                SelectedChecks as Asked, asked, health, run,
            };
        }
        #[deprecated]
        pub mod election {
            pub use crate::api::services::election::ElectionService;
        }
        #[deprecated]
        pub mod front {
            pub use crate::api::admission::require_leader::{LeaderLost, leader_lost};
            pub use crate::api::dispatch::{
                CountedBody, Front, ResponseFuture as Answering, Setup,
            };
        }
        #[deprecated]
        pub mod header {
            pub use crate::api::services::common::{header, unexpected};
            pub use crate::compat::views::{any_view, fresh_view};
        }
        #[deprecated]
        pub mod health {
            pub use crate::api::services::grpc_health::HealthService;
        }
        #[deprecated]
        pub mod http {
            pub use crate::api::dispatch::http_endpoints::{HttpOptions, answer};
        }
        #[deprecated]
        pub mod keyspaces {
            pub use crate::api::services::keyspaces::KeyspacesService;
        }
        #[deprecated]
        pub mod kv {
            pub use crate::api::services::kv::KvService;
        }
        #[deprecated]
        pub mod lease {
            pub use crate::api::services::lease::LeaseService;
        }
        #[deprecated]
        pub mod lock {
            pub use crate::api::services::lock::LockService;
        }
        #[deprecated]
        pub mod maintenance {
            pub use crate::api::services::maintenance::MaintenanceService;
        }
        #[deprecated]
        pub mod members {
            pub use crate::api::services::cluster::ClusterService;
        }
        #[deprecated]
        pub mod metrics {
            pub use crate::api::monitoring::metrics::{
                Page, Type, checks, descriptors_max, grpc, keyspaces, node, process,
            };
        }
        #[deprecated]
        pub mod naming {
            pub use crate::api::routing::keyspace_selection::{KEYSPACE_HEADER, LEFT_OUT_HEADER};
        }
        #[deprecated]
        pub mod password {
            pub use crate::api::admission::password::{hash, verify_password as is_right};
        }
        #[deprecated]
        pub mod relay {
            pub use crate::api::relay_channels::{
                CONNECTION_WINDOW_BYTES, Relay, RelayChannel as Way, STREAM_WINDOW_BYTES,
            };
            pub use crate::api::routing::forwarding::{
                forward as pass, is_forwarded as is_told, read_origin_headers as told_way,
                write_origin_headers as tell_way,
            };
        }
        #[deprecated]
        pub mod rpcs {
            pub use crate::api::rpc_table::{
                Access, CODE_NAMES, CODES, Counters, KEEP_ALIVE, Kind, RPCS, Rpc, RpcCounts, WATCH,
                add, find, unknown,
            };
        }
        #[deprecated]
        pub mod server {
            pub use crate::api::connection::server::{
                ConnectionInfo as Via, Endpoint, OpenPort, RequestHandler as Answer, Server,
                ServerOptions, Serves, open, yield_to_other_connections as others_first,
            };
        }
        #[deprecated]
        pub mod tokens {
            pub use crate::api::admission::tokens::{AuthOptions, Jwt, KeyError, TokenKind};
        }
        #[deprecated]
        pub mod traces {
            pub use crate::api::monitoring::traces::{Open, TraceOptions, Tracer};
        }
        #[deprecated]
        pub mod unfold {
            pub use crate::api::responses::step_stream::{Flat, Unfold, flat, unfold};
        }
        #[deprecated]
        pub mod users {
            pub use crate::api::services::auth::AuthService;
        }
        #[deprecated]
        pub mod watch {
            pub use crate::api::services::watch::WatchService;
        }
        #[deprecated]
        pub mod wire {
            pub use quorate_etcd_api::encoding::{
                DELETED_TAG, ENTRIES_TAG, Encoded, Encodings, WatchFrame, entry_len, put_entry,
                put_event, split,
            };
        }
    }
    #[deprecated]
    pub mod auth {
        pub use quorate_kv::auth::{AuthDone, AuthState, Need, User};
    }
    pub mod backup_items {
        pub use quorate_backup::snapshot::{
            Checksum as Sum, LoadChunks as Pieces, SnapshotHasher as PieceSum,
        };
    }
    #[deprecated]
    pub mod btree {
        pub use quorate_storage::btree::{
            Buffered, BulkLoader, CheckpointDone, CheckpointJob, Cursor, FORMAT, Finder, Item,
            Problem, Sizes, Step, Store, StoreIdentity, StoreOptions, Tree, TreeKind, VerifyReport,
            View, format_of,
        };
    }
    #[deprecated]
    pub mod codec {
        pub use quorate_engine::codec::{DecodeError, Reader};
        pub mod checksum {
            pub use quorate_engine::codec::checksum::crc32;
        }
        pub mod command {
            pub use crate::compat::wrappers::{decode_proposal, encode_proposal};
            pub use quorate_kv::codec::command::{decode_request_id, encode_command};
        }
        pub mod frame {
            pub use quorate_engine::codec::frame::{
                FRAME_HEADER_BYTES, begin_frame, end_frame, frame_bytes_missing, put_frame,
                split_frame,
            };
        }
        pub mod keyspace {
            pub use quorate_engine::codec::group::{
                decode_group as decode_keyspace, decode_load, encode_group as encode_keyspace,
                encode_load,
            };
        }
        pub mod load {
            pub use quorate_kv::codec::load::{
                decode_chunk as decode_piece, encode_chunk as encode_piece,
            };
        }
        pub mod member {
            pub use quorate_engine::codec::member::{decode_member, encode_member};
        }
        pub mod placement {
            pub use quorate_engine::codec::placement::{
                decode_members, decode_place, decode_placement, decode_site, encode_members,
                encode_place, encode_placement, encode_site,
            };
        }
        pub mod raft {
            pub use quorate_engine::codec::raft::{
                MESSAGE_BYTES_MIN, decode_conf_change, decode_conf_state, decode_entry,
                decode_message, decode_snapshot_meta, encode_conf_change, encode_conf_state,
                encode_entry, encode_message, encode_snapshot_meta, entry_bytes,
            };
        }
        pub mod reader {
            pub use quorate_engine::codec::reader::{DecodeError, Reader};
        }
        pub mod variants {
            pub use quorate_raft::types::variants::Numbered;
        }
        pub mod varint {
            pub use quorate_engine::codec::varint::{
                VARINT_BYTES_MAX, put_bool, put_bytes, put_bytes_list, put_strings, put_varint,
                put_zigzag, split_varint, unzigzag, varint_len,
            };
        }
    }
    #[deprecated]
    pub mod io {
        pub use quorate_engine::biased_select;
        pub use quorate_engine::io::{
            BoxFuture, BoxFutureRef, Clock, Connection, Disk, DiskLock, Entropy, File, Io,
            Listener, LogLimiter as Lines, LogPermit as Told, LogThrottle as Seldom, Mono, Net,
            OpenMode, OsDisk, ReadHalf, SECTOR_BYTES, TaskHandle, TaskKind, Tasks, UnsyncedDisk,
            WriteHalf, until, yield_now,
        };
        pub mod clock {
            pub use quorate_engine::io::clock::{Clock, Mono, until};
        }
        pub mod descriptors {
            pub use quorate_engine::io::descriptors::{
                CLIENTS, ConnectionLimit as Room, ConnectionPermit as Stay, PEERS,
                raise_limit as claim,
            };
        }
        pub mod disk {
            pub use quorate_storage::io::disk::{Disk, DiskLock, File, OpenMode, SECTOR_BYTES};
        }
        pub mod entropy {
            pub use quorate_engine::io::entropy::Entropy;
        }
        pub mod lines {
            pub use quorate_engine::io::log_limiter::LogLimiter as Lines;
        }
        pub mod memory {
            pub use quorate_engine::io::memory::release_freed as tidy;
        }
        pub mod net {
            pub use quorate_engine::io::net::{Connection, Listener, Net, ReadHalf, WriteHalf};
        }
        pub mod os_disk {
            pub use quorate_storage::io::os_disk::OsDisk;
        }
        pub mod seldom {
            pub use quorate_engine::io::log_throttle::{LogPermit as Told, LogThrottle as Seldom};
        }
        pub mod select {
            pub use quorate_engine::biased_select;
            pub use quorate_engine::io::select::{Either, Select, never};
        }
        pub mod sockets {
            pub use quorate_engine::io::sockets::{
                AcceptedSocket as Loose, Acceptor, Bound, Origin, Socket, SocketAddress as Place,
                SocketOptions, bind, dial,
            };
        }
        pub mod tasks {
            pub use quorate_engine::io::tasks::{
                TaskHandle, TaskKind, Tasks, supervise, yield_now,
            };
        }
        pub mod tokio_backend {
            pub use quorate_engine::io::tokio_backend::{
                OsEntropy, TokioClock, TokioNet, TokioTasks, block_on, connection, io,
            };
        }
        pub mod unsynced {
            pub use quorate_storage::io::unsynced::UnsyncedDisk;
        }
    }
    #[deprecated]
    pub mod multiraft {
        pub use crate::compat::wrappers::{
            AppliedBatch, AppliedEntry, Applier, Installer, NodeMessage, RootState, SnapshotServer,
        };
        pub use quorate_engine::multiraft::{
            ApplyJob, BatchId, Host, HostOutput as Turn, LogRead, SoftState, TrimPolicy, WalBatch,
        };
        pub mod apply {
            pub use crate::compat::wrappers::{AppliedBatch, AppliedEntry, Applier, Outcome};
            pub use quorate_engine::apply::Pressure;
        }
        pub mod catalogue {
            pub use quorate_engine::cluster::catalogue::{
                Catalogue, CatalogueEntry as Listed, unnamed,
            };
        }
        pub mod change {
            pub use quorate_engine::cluster::change::{
                JOINT_CHANGES_MAX, RootChange, decode_context, encode_context, put_tagged,
            };
        }
        pub mod checkpoint {
            pub use quorate_engine::apply::checkpoint::{
                Causes, CheckpointOutcome, CheckpointPolicy, root_held,
            };
        }
        pub mod defragment {
            pub use quorate_engine::apply::defragment::Defragmented;
        }
        pub mod folding {
            pub use crate::compat::wrappers::{Folding, Unfold};
        }
        pub mod host {
            pub use quorate_engine::multiraft::host::{Host, TrimPolicy};
        }
        pub mod meta {
            pub use quorate_engine::apply::meta::GroupMeta;
        }
        pub mod outbox {
            pub use crate::compat::wrappers::Outbox;
        }
        pub mod placement {
            pub mod plan {
                pub use crate::compat::wrappers::Planner;
            }
        }
        pub mod root {
            pub use crate::compat::wrappers::RootState;
            pub use quorate_engine::cluster::state::ROOT_TREE;
        }
        pub mod silence {
            pub use quorate_engine::multiraft::liveness::Liveness as Silence;
        }
        pub mod snapshots {
            pub use crate::compat::wrappers::{Installer, SnapshotServer};
            pub use quorate_engine::apply::snapshots::{
                ChunkInstalled, InstallOutcome, InstallReady, InstallStep, PIN_AGE_MS, PIN_IDLE_MS,
                PINS_PER_GROUP_MAX, Pin, checksum, read_chunk,
            };
        }
        pub mod trim {
            pub use quorate_engine::multiraft::trim::LogSizes;
        }
        pub mod turn {
            pub use quorate_engine::multiraft::output::{
                ApplyJob, BOOT_INDEX, BOOT_TERM, BatchId, HostOutput as Turn, InstallWanted,
                LogRead, SoftState, Stepped, WalBatch, hard_state_at,
            };
        }
        pub mod wire {
            pub use crate::compat::wrappers::{NodeMessage, Pulse};
            pub use quorate_engine::multiraft::wire::{SnapshotChunk, SnapshotFetch, SnapshotItem};
            pub use quorate_kv::lease_messages::LeaseOutcome;
        }
    }
    #[deprecated]
    pub mod mvcc {
        pub use quorate_kv::mvcc::{
            Applied, ApplyContext, BY_KEY, BY_KEY_BUFFER, BY_REV, DeferredRange as LateRange,
            EntryCallback as Hand, Feed, FeedRevision, HashKv, HashRead, HistoryRead, HistoryValue,
            Import, ImportedState, Keyspace, KeyspaceView, LEASE_KEYS, LEASES, LeaseChange,
            LeaseInfo, LeaseKeysRead, META, NewRecord, RangeEntry as Found, RangeRead, ReadError,
            TREE_KINDS, Totals, TxnRead, check_delete, check_put, check_range, check_txn,
            is_read_only, quota_cost,
        };
        pub mod watch {
            pub use quorate_kv::mvcc::watch::{
                CreateRequest, EventRefs, Filters, Hub, HubCounts, Picked, StreamId, WatchOut,
                WatchRefusal,
            };
        }
    }
    #[deprecated]
    pub mod node {
        pub use crate::compat::wrappers::{
            Action, Answer, BootConfig, Core, CoreConfig, Effect, Engine, News, Told, boot, publish,
        };
        pub use crate::member::{
            NodeHandle, RestoreConfig, RestoreError, RestoreSource, StoreSource,
            WatchRegistry as WatchRoom, WatchStream,
        };
        pub use quorate_backup::restore::restore;
        pub use quorate_engine::boot::{BootError, Bootstrap as Founding};
        pub use quorate_engine::cluster::membership::MembershipChange;
        pub use quorate_engine::core::CoreCounters;
        pub use quorate_engine::core::action::{NotAdmitted, StopReason, Token};
        pub use quorate_kv::Events;
        pub mod action {
            pub use crate::compat::wrappers::{Action, Answer};
            pub use quorate_engine::core::action::{
                HashMismatch as Difference, NotAdmitted, StopReason, Token,
            };
        }
        pub mod boot {
            pub use crate::compat::wrappers::{BootConfig, boot, whose};
            pub use quorate_engine::boot::{BootError, Bootstrap as Founding};
        }
        pub mod compactor {
            pub use quorate_kv::compactor::{Compactor, Progress, Retention};
        }
        pub mod config {
            pub use crate::compat::wrappers::CoreConfig;
        }
        pub mod core {
            pub use crate::compat::wrappers::{Core, GroupStart};
            pub use quorate_engine::core::CoreCounters;
        }
        pub mod effect {
            pub use crate::compat::wrappers::{Effect, Told, publish};
            pub use quorate_kv::Events;
        }
        pub mod engine {
            pub use crate::compat::wrappers::Engine;
        }
        pub mod handle {
            pub use crate::member::NodeHandle;
            pub use crate::member::handle::{LeaseTtl, MemberStatus, RequestLimits};
            pub use quorate_kv::Committed;
        }
        pub mod lanes {
            pub use crate::compat::wrappers::{LogLane, StateLane, StoreLane, run};
            pub use crate::member::long_reads::{
                HeldResponse as Lent, LongReadQueue as Lanes, ReadPermit as Place,
                ResponseTimeouts as Patience, SLICE_STEPS as TURN_STEPS, SlicedWork as InTurns,
            };
            pub mod log {
                pub use crate::compat::wrappers::LogLane;
                pub use quorate_engine::workers::wal::{Maintenance as Tidied, WalJob as LogJob};
            }
            pub mod long {
                pub use crate::compat::wrappers::run;
                pub use crate::member::long_reads::{
                    HeldResponse as Lent, Job, LongReadCounters as LaneCounters,
                    LongReadQueue as Lanes, ReadPermit as Place, ResponseTimeouts as Patience,
                    SLICE_STEPS as TURN_STEPS, SlicedWork as InTurns,
                };
            }
            pub mod state {
                pub use crate::compat::wrappers::{Compacted, StateLane};
                pub use quorate_engine::workers::apply::{
                    ApplyWorkerJob as StateJob, ApplyWorkerLimits as StateBounds,
                    ApplyWorkerStep as StateStep,
                };
            }
            pub mod store {
                pub use crate::compat::wrappers::StoreLane;
                pub use quorate_engine::workers::store::{StoreJob, StoreStep};
            }
        }
        pub mod lessor {
            pub use quorate_engine::core::SCAN_MS;
            pub use quorate_kv::lessor::{CHECKPOINTS_MAX, Lessor, REVOKES_MAX, Renewal};
        }
        pub mod membership {
            pub use crate::compat::wrappers::check_change;
            pub use quorate_engine::cluster::membership::{
                Health, MembershipChange, cluster_id, decode_change, encode_change, member_id,
            };
            pub use quorate_kv::types::keyspace::keyspace_id;
        }
        pub mod metrics {
            pub use crate::telemetry::metrics::{Histogram, Metrics, Page, Type};
            pub use quorate_engine::runtime::peers::PeerStatus as PeerNow;
        }
        pub mod news {
            pub use crate::compat::wrappers::News;
        }
        pub mod quota {
            pub use quorate_engine::core::quota::{fits, is_roomy};
            pub use quorate_kv::admission::changes_data;
        }
        pub mod reads {
            pub use crate::compat::wrappers::{Reader, Reads, Waiting};
            pub use quorate_engine::core::reads::ROUND_RETRY_MS;
            pub use quorate_kv::leases::LeaseAsker;
        }
        pub mod rest {
            pub use quorate_engine::core::quiescence::QuiescenceConfig as Rests;
        }
        pub mod restore {
            pub use quorate_backup::restore::{
                RestoreConfig, RestoreError, RestoreSource, Restored, StoreSource, restore,
            };
        }
        pub mod rewrite {
            pub use quorate_engine::boot::rewrite::rewrite;
        }
        pub mod share {
            pub use crate::member::keyspace_limits::KeyspaceLimiter as Share;
        }
        pub mod shared {
            pub use crate::compat::wrappers::{Shared, Waiters};
            pub use crate::member::Observer;
            pub use quorate_engine::runtime::shared::ExitReason as Ended;
        }
        pub mod shell {
            pub use crate::compat::wrappers::start;
            pub use crate::member::Running;
        }
        pub mod slots {
            pub use crate::compat::wrappers::GroupSlot;
            pub use crate::member::GroupStats as Figures;
            pub use quorate_engine::runtime::slots::RaftStatus as Standing;
        }
        pub mod start {
            pub use crate::compat::wrappers::open;
            pub use crate::member::start::{StartConfig, close};
            pub use quorate_engine::runtime::OpenError;
        }
        pub mod streams {
            pub use crate::compat::wrappers::Streams;
        }
        pub mod survivor {
            pub use crate::compat::wrappers::{caught_up, stand_alone};
            pub use quorate_engine::boot::force_new_cluster::Tail;
        }
        pub mod telling {
            pub use crate::telemetry::logger::{
                EventLogger as Teller, SlowThresholds as Expected, bytes,
            };
        }
        pub mod tokens {
            pub use crate::member::tokens::Tokens;
        }
        pub mod watching {
            pub use crate::member::watches::{WatchRegistry as WatchRoom, WatchStream};
        }
    }
    #[deprecated]
    pub mod raft {
        pub use quorate_raft::{
            Boot, Bounds, Config, Dropped, Effect, Effects, EvictedReplica as Folded, Input, Note,
            PeerState, PeerStatus, ReadFor, Replica, Role, Status,
        };
        pub mod conf_change {
            pub use quorate_raft::conf_change::{ConfChangeError, changed, check};
        }
        pub mod quorum {
            pub use quorate_raft::quorum::{
                Tally, holds, majority_reached, majority_tally, reached, tally,
            };
        }
    }
    #[deprecated]
    pub mod tls {
        pub use quorate_engine::tls::{
            AcceptedConnection as Guest, PeerNet, Port, PortAcceptor as Door, TlsContext as Side,
            TlsOptions,
        };
        pub mod door {
            pub use quorate_engine::tls::acceptor::PortAcceptor as Door;
        }
        pub mod net {
            pub use quorate_engine::tls::net::{
                HttpSender as Guests, PeerNet, http_channel as guests,
            };
        }
        pub mod side {
            pub use quorate_engine::tls::context::{
                ActiveConfig as InForce, Port, TlsContext as Side, linger, reject,
            };
        }
        pub mod stream {
            pub use quorate_engine::tls::stream::{
                AcceptedConnection as Guest, Peekable as Ahead, Secure, Stream,
                with_go_wording as as_go_says,
            };
        }
        pub mod suites {
            pub use quorate_engine::tls::suites::{provider, versions};
        }
    }
    #[deprecated]
    pub mod transport {
        pub use quorate_engine::transport::{
            DirectoryMark as Mark, Hello, LocalIdentity, PeerBook, PeerCounters, PeerEvent,
            PeerFrame, Peers, Refusal, RefusedBy, Roster, StartError, StreamKind, Tunnel, Verdict,
            check_hello as judge,
        };
        pub mod allowance {
            pub use quorate_engine::transport::rate_limit::{RateLimiter as Allowance, host};
        }
        pub mod book {
            pub use quorate_engine::transport::book::PeerBook;
        }
        pub mod frame {
            pub use quorate_engine::transport::frame::{
                Greeting, PeerFrame, decode_greeting, decode_peer_frame, encode_greeting,
                encode_peer_frame, is_urgent, message_cost,
            };
        }
        pub mod handshake {
            pub use quorate_engine::transport::handshake::{
                DirectoryMark as Mark, Hello, HelloReply, LocalIdentity, PROTOCOL_VERSION,
                PROTOCOL_VERSION_MIN, PeerBook, Proofs, Refusal, Side, StreamKind, Verdict,
                check_hello as judge, check_reply as judge_reply, decode_hello, decode_hello_reply,
                encode_hello, encode_hello_reply, precheck_hello as judge_form,
            };
        }
        pub mod peers {
            pub use quorate_engine::transport::peers::{
                PeerCounters, PeerEvent, Peers, RefusedBy, Sink, StartError,
            };
        }
        pub mod roster {
            pub use quorate_engine::transport::roster::{
                Roster, ask, decode_roster, encode_roster,
            };
        }
    }
    #[deprecated]
    pub mod types {
        pub use crate::compat::wrappers::{AnyCommand, RootCommand};
        pub use quorate_kv::types::{
            ApiError, ClusterId, Command, ConfChange, ConfChangeKind, ConfState, Entry, EntryKind,
            GroupId, HardState, Incarnation, KeyRange, KeyspaceInfo, LeaseId, LogIndex, Member,
            Message, MessageBody, NodeId, Phase, RequestId, Revision, StorageError, Term, Url,
        };
        pub mod auth {
            pub use quorate_kv::types::auth::{
                AuthCommand, Caller, Permission, PermissionKind, ROOT, TokenChange,
            };
        }
        pub mod command {
            pub use crate::compat::wrappers::{AnyCommand, Proposal, RootCommand};
            pub use quorate_kv::types::command::{
                AlarmAction, AlarmKind, AlarmRequest, Command, CompactRequest, Compare,
                CompareResult, CompareTarget, DeleteRangeRequest, LeaseLeader, PutRequest,
                RangeRequest, RequestOp, SortOrder, SortTarget, TxnRequest,
            };
        }
        pub mod entry {
            pub use quorate_raft::types::entry::{
                ConfChange, ConfChangeKind, ConfState, Entry, EntryKind, HardState,
            };
        }
        pub mod error {
            pub use quorate_kv::types::error::ApiError;
            pub use quorate_storage::types::StorageError;
        }
        pub mod ids {
            pub use quorate_engine::types::RequestId;
            pub use quorate_kv::types::{LeaseId, Revision};
            pub use quorate_raft::types::ids::{
                ClusterId, GroupId, Incarnation, LogIndex, NodeId, Term,
            };
        }
        pub mod keyspace {
            pub use quorate_kv::types::keyspace::{
                DEFAULT_KEYSPACE, KeyspaceInfo, Limit, Limits, LoadId, Phase, is_keyspace_name,
            };
        }
        pub mod limits {
            pub use quorate_kv::types::limits::{
                APPEND_BYTES_MAX, APPEND_ENTRIES_MAX, APPLY_BYTES_MAX, CACHE_BYTES_DEFAULT,
                DISK_RESERVE_BYTES, FRAME_BYTES_MAX, GROUPS_MAX, GRPC_OVERHEAD_BYTES,
                INFLIGHT_APPENDS_MAX, INFLIGHT_BYTES_MAX, LEASE_TTL_SECONDS_MAX,
                LOG_CACHE_BYTES_MAX, LONG_READS_MAX, LONG_READS_WAITING_MAX, ORDER_BYTES_MAX,
                PEER_BULK_BYTES_MAX, PEER_HELLO_BYTES_MAX, PEER_INBOUND_MAX, PEER_QUEUE_BYTES_MAX,
                PEER_QUEUE_MESSAGES_MAX, PEER_ROSTER_BYTES_MAX, PEER_WRITE_BYTES,
                PENDING_PROPOSALS_MAX, QUEUE_CAPACITY_KEPT as QUEUE_ROOM_KEPT, QUOTA_BYTES_DEFAULT,
                READS_PENDING_MAX, REQUEST_BYTES_DEFAULT, SNAPSHOT_CHUNK_BYTES, STORE_SLACK_BYTES,
                TRIM_KEEP_BYTES, TRIM_KEEP_ENTRIES, TXN_DEPTH_MAX, TXN_OPS_DEFAULT,
                UNCOMMITTED_BYTES_MAX, WAL_TAIL_BYTES, WAL_TAIL_ENTRIES, WATCH_BUFFERS_BYTES_MAX,
                WATCH_KEY_BYTES_FREE, WATCH_KEYS_BYTES_MAX, WATCHER_BUFFER_BYTES_MAX, WATCHERS_MAX,
                WATCHERS_PER_STREAM_MAX, buffer_bytes,
            };
        }
        pub mod load {
            pub use quorate_kv::types::load::{End, LoadChunk as Piece, Version};
        }
        pub mod map {
            pub use quorate_storage::types::map::{
                FixedHasher, FixedState, HashTable, Map, SecretState, Set,
            };
        }
        pub mod member {
            pub use quorate_engine::types::member::Member;
        }
        pub mod message {
            pub use quorate_raft::types::message::{
                Message, MessageBody, RejectHint, SnapshotMeta,
            };
        }
        pub mod placement {
            pub use quorate_engine::types::placement::{
                Members, PlaceCommand, Placement, REPLICAS_MAX as COPIES_MAX, Reason, Site, Stage,
            };
        }
        pub mod prng {
            pub use quorate_raft::types::prng::Prng;
        }
        pub mod range {
            pub use quorate_kv::types::range::KeyRange;
        }
        pub mod reply {
            pub use crate::compat::wrappers::RootReply;
            pub use quorate_kv::types::reply::{
                DeleteRangeReply, Event, EventKind, KeyValue, PutReply, RangeReply, Reply, ReplyOp,
                TxnReply,
            };
        }
        pub mod summary {
            pub use crate::compat::wrappers::summary_command as command;
            pub use quorate_kv::types::summary::{read, txn};
        }
        pub mod url {
            pub use quorate_engine::types::url::{Scheme, Url, address_of};
        }
        pub mod version {
            pub use quorate_engine::types::version::QUORATE_VERSION;
            pub use quorate_kv::types::etcd_version::{
                API_VERSION, CLUSTER_VERSION, ETCD_VERSION, STORAGE_VERSION,
            };
        }
    }
    #[deprecated]
    pub mod wal {
        pub use quorate_storage::wal::{
            Batch, GroupLog, LogSizes, Record, Wal, WalIdentity, WalOptions,
        };
    }
}

/// What release 0.3 had in `api::routing`, `api::gateway` and `api::monitoring`.
pub mod routing_items {
    pub use crate::api::dispatch::{self, http_endpoints};
    pub use crate::api::rpc_table;
}
pub mod gateway_items {
    pub use crate::api::dispatch::http_endpoints::answer_json as answer;
}
pub mod monitoring_items {
    pub use crate::api::health_checks;
}

/// The services that were released with a `NodeHandle`.
mod services {
    use crate::api::services::access::KeyspaceAccess;
    use crate::api::services::{auth, cluster, election, keyspaces, kv, lease, lock, maintenance};
    use quorate_etcd_api::proto::{etcdserverpb as pb, quorate, v3electionpb, v3lockpb};

    macro_rules! delegate {
        ($package:ident::$server:ident::$Trait:ident, $module:ident::$Service:ident $(, $field:ident)*) => {
            impl $package::$server::Delegate for $module::$Service {
                fn current(&self) -> Box<dyn $package::$server::$Trait> {
                    let node = KeyspaceAccess::new(&self.node);
                    Box::new($module::$Service { node, $($field: self.$field.clone()),* })
                }
            }
        };
    }
    delegate!(pb::auth_server::Auth, auth::AuthService, options);
    delegate!(pb::kv_server::Kv, kv::KvService);
    delegate!(pb::lease_server::Lease, lease::LeaseService, options, counters);
    delegate!(pb::maintenance_server::Maintenance, maintenance::MaintenanceService);
    delegate!(pb::cluster_server::Cluster, cluster::ClusterService, naming);
    delegate!(quorate::members_server::Members, cluster::ClusterService, naming);
    delegate!(
        quorate::keyspaces_server::Keyspaces,
        keyspaces::KeyspacesService,
        naming,
        relay,
        options
    );
    delegate!(
        quorate::migration_server::Migration,
        keyspaces::KeyspacesService,
        naming,
        relay,
        options
    );
    delegate!(v3electionpb::election_server::Election, election::ElectionService);
    delegate!(v3lockpb::lock_server::Lock, lock::LockService);
}

impl crate::member::NodeHandle {
    #[doc(hidden)]
    #[deprecated(note = "use `run_wake_queue`")]
    pub async fn attend(&self) {
        self.run_wake_queue().await
    }
    #[doc(hidden)]
    #[deprecated(note = "use `with_wake_queue`")]
    pub fn of_thread(&self) -> crate::member::NodeHandle {
        self.with_wake_queue()
    }
    #[doc(hidden)]
    #[deprecated(note = "use `unused_file_bytes`")]
    pub fn spare_bytes(&self) -> u64 {
        self.unused_file_bytes()
    }
    #[doc(hidden)]
    #[deprecated(note = "use `core_iterations`")]
    pub fn turns(&self) -> u64 {
        self.core_iterations()
    }
    #[doc(hidden)]
    #[deprecated(note = "use `hold_response`")]
    pub fn lend<T: Send + 'static>(
        &self,
        what: T,
        patience: crate::member::long_reads::ResponseTimeouts,
    ) -> crate::member::long_reads::HeldResponse<T> {
        self.hold_response(what, patience)
    }
    #[doc(hidden)]
    #[deprecated(note = "use `run_in_slices`")]
    pub fn in_turns<T: Send + 'static>(
        &self,
        work: impl FnMut() -> Option<T> + Send + 'static,
    ) -> crate::member::long_reads::SlicedWork<T> {
        self.run_in_slices(work)
    }
    #[doc(hidden)]
    #[deprecated(note = "use `acquire_read_permit`")]
    pub async fn place(
        &self,
    ) -> Result<crate::member::long_reads::ReadPermit, quorate_kv::types::ApiError> {
        self.acquire_read_permit().await
    }
    #[doc(hidden)]
    #[deprecated(note = "use `stats`")]
    pub fn figures(&self, b: quorate_kv::types::GroupId) -> Option<crate::member::GroupStats> {
        Self::stats(self, b)
    }
    #[doc(hidden)]
    #[deprecated(note = "use `eviction_delay`")]
    pub fn fold_time(&self) -> std::time::Duration {
        Self::eviction_delay(self)
    }
    #[doc(hidden)]
    #[deprecated(note = "use `eviction_counts`")]
    pub fn folding(&self) -> (usize, u64) {
        Self::eviction_counts(self)
    }
    #[doc(hidden)]
    #[deprecated(note = "use `host_of`")]
    pub fn home_of(&self, b: quorate_kv::types::GroupId) -> Option<quorate_kv::types::NodeId> {
        Self::host_of(self, b)
    }
    #[doc(hidden)]
    #[deprecated(note = "use `logger`")]
    pub fn telling(&self) -> &crate::telemetry::logger::EventLogger {
        Self::logger(self)
    }
}

impl crate::member::long_reads::LongReadQueue {
    #[doc(hidden)]
    #[deprecated(note = "use `has_held_responses`")]
    pub fn has_lent(&self) -> bool {
        self.has_held_responses()
    }
    #[doc(hidden)]
    #[deprecated(note = "use `expire_stalled`")]
    pub fn let_go(&self, now: quorate_engine::io::Mono) {
        self.expire_stalled(now)
    }
}

impl crate::member::WatchStream {
    #[doc(hidden)]
    #[deprecated(note = "use `take_ready`")]
    pub fn said(&self) -> Vec<quorate_kv::mvcc::watch::WatchOut> {
        self.take_ready()
    }
}

impl crate::telemetry::metrics::Metrics {
    #[doc(hidden)]
    #[deprecated(note = "use `write_to`")]
    pub fn tell(
        &self,
        page: &mut crate::telemetry::metrics::Page,
        local: quorate_kv::types::NodeId,
        now: &std::collections::BTreeMap<
            quorate_kv::types::NodeId,
            quorate_engine::runtime::peers::PeerStatus,
        >,
        lanes: &crate::member::long_reads::LongReadQueue,
    ) {
        self.write_to(page, local, now, lanes)
    }
    #[doc(hidden)]
    #[deprecated(note = "use `count_checkpoint_bytes`")]
    pub fn saved(&self, written: quorate_engine::apply::checkpoint::Causes) {
        self.count_checkpoint_bytes(written)
    }
}

impl crate::telemetry::logger::EventLogger {
    #[doc(hidden)]
    #[deprecated(note = "use `defragment_started`")]
    pub fn defragments(&self, path: &std::path::Path, sizes: quorate_storage::btree::Sizes) {
        self.defragment_started(path, sizes)
    }
    #[doc(hidden)]
    #[deprecated(note = "use `raft_event`")]
    pub fn note(&self, group: quorate_kv::types::GroupId, note: &quorate_raft::Note) {
        self.raft_event(group, note)
    }
}

impl crate::api::rpc_table::Rpc {
    #[doc(hidden)]
    #[deprecated(note = "use `is_rate_limited`")]
    pub fn is_paced(&self) -> bool {
        self.is_rate_limited()
    }
}

impl crate::api::rpc_table::Counters {
    #[doc(hidden)]
    #[deprecated(note = "use `count_client_version`")]
    pub fn client(&self, rpc: usize, version: Option<&::http::HeaderValue>) {
        self.count_client_version(rpc, version)
    }
}

impl crate::api::dispatch::Front {
    #[doc(hidden)]
    #[deprecated(note = "use `metrics_permit`")]
    pub async fn metrics_turn(&self) -> tokio::sync::SemaphorePermit<'_> {
        self.metrics_permit().await
    }
}

impl crate::api::connection::server::Serves {
    #[doc(hidden)]
    #[deprecated(note = "use `serves_path`")]
    pub fn page(self, path: &str) -> bool {
        self.serves_path(path)
    }
}

/// Declares an enum of an earlier release, and its conversions to and from the enum that has
/// replaced it. Each line of the body pairs an old variant with a current one. `only` lists the old
/// variants that have no counterpart. `into` and `from` give the match arms for all unpaired
/// variants.
macro_rules! mirror {
    (
        $(#[$meta:meta])*
        $old:ident <=> $new:ident {
            $($was:ident = $is:ident $({ $($field:ident: $kind:ty),* })? $(($($item:ident: $of:ty),*))?;)*
        }
        only { $($only:tt)* }
        into { $($into:tt)* }
        from { $($from:tt)* }
    ) => {
        $(#[$meta])*
        pub enum $old {
            $($was $({ $($field: $kind),* })? $(($($of),*))?,)*
            $($only)*
        }
        impl From<$old> for $new {
            fn from(old: $old) -> $new {
                match old {
                    $($old::$was $({ $($field),* })? $(($($item),*))?
                        => $new::$is $({ $($field: $field.into()),* })? $(($($item.into()),*))?,)*
                    $($into)*
                }
            }
        }
        impl From<$new> for $old {
            fn from(new: $new) -> $old {
                match new {
                    $($new::$is $({ $($field),* })? $(($($item),*))?
                        => $old::$was $({ $($field: $field.into()),* })? $(($($item.into()),*))?,)*
                    $($from)*
                }
            }
        }
    };
}

/// Declares methods that call a method of the field `$inner`, converting the arguments.
macro_rules! forward {
    ($inner:tt; $(fn $name:ident = $target:ident($($arg:ident: $kind:ty),*) $(-> $result:ty)?;)*) => {
        $(pub fn $name(&self, $($arg: $kind),*) $(-> $result)? { self.$inner.$target($($arg.into()),*) })*
    };
    (mut $inner:tt; $(fn $name:ident = $target:ident($($arg:ident: $kind:ty),*) $(-> $result:ty)?;)*) => {
        $(pub fn $name(&mut self, $($arg: $kind),*) $(-> $result)? { self.$inner.$target($($arg.into()),*) })*
    };
}

/// Public types of earlier releases whose fields or variants have changed since. Each keeps its old
/// shape, and wraps or converts to the current type.
mod wrappers {
    use crate::member::handle::RequestLimits;
    use crate::member::keyspace_limits::KeyspaceLimiter;
    use crate::member::long_reads::LongReadQueue;
    use crate::member::start::StartConfig;
    use crate::member::tokens::Tokens;
    use crate::member::{
        self, GroupStats, KvFrontend, NodeHandle, Observer, Running, WatchRegistry,
    };
    use crate::telemetry::logger::{EventLogger, SlowThresholds};
    use crate::telemetry::metrics::Metrics;
    use bytes::{Bytes, BytesMut};
    use quorate_engine::apply::Pressure;
    use quorate_engine::apply::checkpoint::{Causes, CheckpointOutcome, CheckpointPolicy};
    use quorate_engine::apply::defragment::Defragmented;
    use quorate_engine::apply::meta::GroupMeta;
    use quorate_engine::apply::snapshots::{
        self, ChunkInstalled, InstallOutcome, InstallReady, InstallStep, Pin,
    };
    use quorate_engine::boot::force_new_cluster::{self, Tail};
    use quorate_engine::boot::{BootError, Bootstrap};
    use quorate_engine::cluster::catalogue::Catalogue;
    use quorate_engine::cluster::change::RootChange as Change;
    use quorate_engine::cluster::membership::{Health, MembershipChange};
    use quorate_engine::cluster::placement::plan;
    use quorate_engine::cluster::state::ClusterState;
    use quorate_engine::codec::DecodeError;
    use quorate_engine::core::action::{
        HashMismatch as Difference, NotAdmitted, StopReason, Token,
    };
    use quorate_engine::core::events::Event as EngineEvent;
    use quorate_engine::core::quiescence::QuiescenceConfig;
    use quorate_engine::core::upgrade::UpgradeConfig;
    use quorate_engine::core::{config, reads};
    use quorate_engine::io::{BoxFutureRef, Disk, DiskLock, Io};
    use quorate_engine::multiraft::evicting_map::{Evictable, EvictingMap};
    use quorate_engine::multiraft::output::{ApplyJob, BatchId, SoftState, Stepped};
    use quorate_engine::multiraft::wire::{self, NodeHeartbeat, SnapshotChunk, SnapshotFetch};
    use quorate_engine::multiraft::{TrimPolicy, outbox};
    use quorate_engine::runtime::mailbox::Mailbox;
    use quorate_engine::runtime::peers::{self, PeerStatus as PeerNow};
    use quorate_engine::runtime::shared::{self, ExitReason, lock};
    use quorate_engine::runtime::slots::RaftStatus;
    use quorate_engine::runtime::{OpenError, tasks};
    use quorate_engine::transport::{LocalIdentity, Peers, StartError};
    use quorate_engine::types::placement::{Members, PlaceCommand, Reason};
    use quorate_engine::types::version::ClusterVersion;
    use quorate_engine::types::{
        AlarmKind, ClusterCommand, ClusterId, ClusterReply, ConfChange, ConfState, Entry, Error,
        GroupId, HardState, Incarnation, LogIndex, Member, Message, NodeId, Phase, RequestId,
        StorageError, Term,
    };
    use quorate_engine::workers::apply::{
        ApplyWorkerJob as StateJob, ApplyWorkerLimits as StateBounds, ApplyWorkerStep as StateStep,
    };
    use quorate_engine::workers::store::{StoreJob, StoreStep};
    use quorate_engine::workers::wal::{Maintenance, WalJob};
    use quorate_engine::workers::{self, StoreWorker, WalWorker};
    use quorate_kv::compactor::{Progress, Retention};
    use quorate_kv::lease_messages::{LeaseMessage, LeaseOutcome};
    use quorate_kv::leases::{LeaseAsker, LeaseReader};
    use quorate_kv::mvcc::{DeferredRange, Keyspace, KeyspaceView, LeaseChange};
    use quorate_kv::types::auth::{Caller, TokenChange};
    use quorate_kv::types::keyspace::{Limit, LoadId};
    use quorate_kv::types::reply::{Event, Reply};
    use quorate_kv::types::{self, ApiError, Command, LeaseId};
    use quorate_kv::{
        self as kv, Committed, Events, KvAction, KvAnswer, KvConfig, KvEffect, Request,
    };
    use quorate_raft::types::message::SnapshotMeta;
    use quorate_raft::{Boot, Bounds, Note, ReadFor, Status};
    use quorate_storage::btree::{
        CheckpointDone, CheckpointJob, Sizes, Store, StoreIdentity, StoreOptions, Tree,
    };
    use quorate_storage::wal::{Wal, WalOptions};
    use std::collections::{BTreeMap, BTreeSet};
    use std::fmt::Debug;
    use std::ops::{Deref, Index};
    use std::path::{Path, PathBuf};
    use std::sync::atomic::{AtomicBool, AtomicU64};
    use std::sync::{Arc, Mutex, OnceLock};
    use std::time::Duration;
    use tokio::sync::{Notify, Semaphore};

    type NewAction = kv::Action;
    type NewAnswer = kv::Answer;
    type NewEffect = kv::Effect;
    type NewOutcome = kv::Outcome;
    type NewCommand = types::AnyCommand;
    type NewMessage = wire::NodeMessage;
    type NewReader = reads::Reader<LeaseReader>;
    type Stored<T> = Result<T, StorageError>;

    fn all<A, B: From<A>>(items: Vec<A>) -> Vec<B> {
        items.into_iter().map(B::from).collect()
    }

    // Commands.

    const LIMITS: [Limit; 7] = [
        Limit::Keys,
        Limit::Leases,
        Limit::Watchers,
        Limit::RequestsPerSecond,
        Limit::BytesPerSecond,
        Limit::HistoryMs,
        Limit::HistoryRevisions,
    ];

    mirror! {
        #[derive(Clone, Debug, PartialEq, Eq)]
        RootCommand <=> ClusterCommand {
            PublishMember = PublishMember { id: NodeId, name: String, client_urls: Vec<String>, incarnation: Incarnation };
            PublishDomain = PublishDomain { id: NodeId, domain: Option<String> };
            CreateKeyspace = CreateGroup { name: String, quota_bytes: u64 };
            CreateToLoad = CreateToLoad { name: String, quota_bytes: u64, load: LoadId };
            KeyspaceLoaded = GroupLoaded { group: GroupId };
            ChangeKeyspace = ChangeGroup { group: GroupId, quota_bytes: Option<u64>, phase: Option<Phase> };
            DestroyKeyspace = DestroyGroup { group: GroupId, only_in: Option<Phase> };
            Place = Place(command: PlaceCommand);
            SetDowngrade = SetDowngrade { target: String };
            SetClusterVersion = SetClusterVersion { version: ClusterVersion, members: Vec<NodeId> };
        }
        only { LimitKeyspace { group: GroupId, limits: Vec<(Limit, u64)> }, PromoteWhenReady { id: NodeId } }
        into {
            RootCommand::PromoteWhenReady { id } => ClusterCommand::PromoteWhenReady { id },
            RootCommand::LimitKeyspace { group, limits } => {
                let limits = limits.into_iter().map(|(limit, value)| (limit.into(), value));
                ClusterCommand::SetLimits { group, limits: limits.collect() }
            }
        }
        from {
            ClusterCommand::PromoteWhenReady { id } => RootCommand::PromoteWhenReady { id },
            ClusterCommand::SetLimits { group, limits } => {
                let limits = limits.into_iter().map(|(id, value)| (LIMITS[usize::from(id.0)], value));
                RootCommand::LimitKeyspace { group, limits: limits.collect() }
            }
        }
    }
    mirror! {
        #[derive(Clone, Debug, PartialEq, Eq)]
        AnyCommand <=> NewCommand { Keyspace = Keyspace(command: Command); Root = Root(command: RootCommand); }
        only {} into {} from {}
    }
    mirror! {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        RootReply <=> ClusterReply { Done = Done; Keyspace = Group(group: GroupId); }
        only {} into {} from {}
    }

    impl RootCommand {
        pub fn name(&self) -> &'static str {
            ClusterCommand::from(self.clone()).name()
        }
    }
    impl AnyCommand {
        pub fn name(&self) -> &'static str {
            NewCommand::from(self.clone()).name()
        }
        pub fn min_version(&self) -> ClusterVersion {
            NewCommand::from(self.clone()).min_version()
        }
    }
    impl From<Command> for AnyCommand {
        fn from(command: Command) -> AnyCommand {
            AnyCommand::Keyspace(command)
        }
    }
    impl From<RootCommand> for AnyCommand {
        fn from(command: RootCommand) -> AnyCommand {
            AnyCommand::Root(command)
        }
    }

    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Proposal {
        pub id: RequestId,
        pub caller: Option<Caller>,
        pub command: AnyCommand,
    }

    pub fn encode_proposal(proposal: &Proposal) -> Bytes {
        let Proposal { id, caller, command } = proposal.clone();
        kv::codec::command::encode_proposal(&types::command::Proposal {
            id,
            caller,
            command: command.into(),
        })
    }
    pub fn decode_proposal(bytes: &Bytes) -> Result<Proposal, DecodeError> {
        let types::command::Proposal { id, caller, command } =
            kv::codec::command::decode_proposal(bytes)?;
        Ok(Proposal { id, caller, command: command.into() })
    }
    pub fn summary_command(command: &AnyCommand) -> String {
        types::summary::command(&command.clone().into())
    }

    // The cluster's state.

    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct RootState {
        pub members: BTreeMap<NodeId, Member>,
        pub removed: BTreeSet<NodeId>,
        pub departing: Option<(RequestId, Change)>,
        pub catalogue: Catalogue,
        pub downgrade: String,
        pub version: ClusterVersion,
    }

    impl From<&ClusterState> for RootState {
        fn from(new: &ClusterState) -> RootState {
            let ClusterState { members, removed, departing, catalogue, downgrade, version, .. } =
                new.clone();
            RootState { members, removed, departing, catalogue, downgrade, version }
        }
    }
    impl From<&RootState> for ClusterState {
        fn from(old: &RootState) -> ClusterState {
            let RootState { members, removed, departing, catalogue, downgrade, version } =
                old.clone();
            ClusterState {
                members,
                removed,
                departing,
                catalogue,
                downgrade,
                version,
                ..Default::default()
            }
        }
    }
    impl AsRef<BTreeMap<NodeId, Member>> for RootState {
        fn as_ref(&self) -> &BTreeMap<NodeId, Member> {
            &self.members
        }
    }
    fn old_root(root: Arc<ClusterState>) -> Arc<RootState> {
        Arc::new((&*root).into())
    }
    fn new_root(root: Arc<RootState>) -> Arc<ClusterState> {
        Arc::new((&*root).into())
    }

    impl RootState {
        fn current(&self) -> ClusterState {
            self.into()
        }
        fn change<T>(&mut self, change: impl FnOnce(&mut ClusterState) -> T) -> T {
            let mut state = self.current();
            let result = change(&mut state);
            *self = (&state).into();
            result
        }
        pub fn founded(members: impl IntoIterator<Item = Member>) -> RootState {
            (&ClusterState::founded(members)).into()
        }
        pub fn load(tree: &Tree) -> Stored<RootState> {
            Ok((&ClusterState::load(tree)?).into())
        }
        pub fn voters(&self) -> impl Iterator<Item = &Member> {
            self.members.values().filter(|member| !member.is_learner)
        }
        pub fn departing(&self) -> BTreeSet<NodeId> {
            self.current().departing()
        }
        pub fn staying(&self) -> BTreeSet<NodeId> {
            self.current().staying()
        }
        pub fn store_all(&self, tree: &mut Tree) -> Stored<()> {
            self.current().store_all(tree)
        }
        pub fn check(&self, change: &Change) -> Result<(), ApiError> {
            Ok(self.current().check(change)?)
        }
        pub fn verdict(&self, conf: &ConfChange, change: &Change) -> Result<bool, ApiError> {
            Ok(self.current().verdict(conf, change)?)
        }
        pub fn apply(
            &mut self,
            tree: &mut Tree,
            request: RequestId,
            change: Change,
            conf: &ConfState,
        ) -> Stored<()> {
            self.change(|state| state.apply(tree, request, change, conf))
        }
        pub fn keep_only(&mut self, tree: &mut Tree, id: NodeId) -> Stored<()> {
            self.change(|state| state.keep_only(tree, id))
        }
        pub fn on_left_joint(&mut self, tree: &mut Tree, conf: &ConfState) -> Stored<()> {
            self.change(|state| state.on_left_joint(tree, conf))
        }
        pub fn run(
            &mut self,
            tree: &mut Tree,
            at: LogIndex,
            command: RootCommand,
        ) -> Stored<Result<RootReply, ApiError>> {
            Ok(self
                .change(|state| state.run(tree, at, command.into()))?
                .map(Into::into)
                .map_err(Into::into))
        }
    }

    pub struct Planner<'a>(ClusterState, &'a Members, &'a Members);

    impl<'a> Planner<'a> {
        pub fn new(root: &'a RootState, away: &'a Members, lost: &'a Members) -> Planner<'a> {
            Planner(root.into(), away, lost)
        }
        pub fn first_homes(self, copies: u64) -> Members {
            plan::Planner::new(&self.0, self.1, self.2).first_homes(copies)
        }
        pub fn moves(self) -> Vec<PlaceCommand> {
            plan::Planner::new(&self.0, self.1, self.2).moves()
        }
    }

    pub fn check_change(
        root: &RootState,
        change: MembershipChange,
        health: &Health,
    ) -> Result<Change, ApiError> {
        Ok(quorate_engine::cluster::membership::check_change(&root.into(), change, health)?)
    }

    // Peer messages.

    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub struct Pulse {
        pub resting: Vec<(GroupId, Term, LogIndex)>,
        pub missed: Vec<GroupId>,
    }

    impl From<Pulse> for NodeHeartbeat {
        fn from(Pulse { resting, missed }: Pulse) -> NodeHeartbeat {
            NodeHeartbeat { quiesced: resting, missed }
        }
    }
    impl From<NodeHeartbeat> for Pulse {
        fn from(NodeHeartbeat { quiesced, missed }: NodeHeartbeat) -> Pulse {
            Pulse { resting: quiesced, missed }
        }
    }

    mirror! {
        #[derive(Clone, Debug, PartialEq, Eq)]
        NodeMessage <=> NewMessage {
            Raft = Raft(messages: Vec<Message>);
            SnapshotFetch = SnapshotFetch(fetch: SnapshotFetch);
            SnapshotChunk = SnapshotChunk(chunk: SnapshotChunk);
            SnapshotGone = SnapshotGone { group: GroupId, id: u64, meta_index: LogIndex };
            MembershipAsk = MembershipRequest { id: RequestId, change: Bytes };
            StateHashes = StateHashes { group: GroupId, hashes: Vec<(LogIndex, u64)> };
            Pulse = NodeHeartbeat(pulse: Pulse);
            VersionReport = VersionReport(report: wire::VersionReport);
            PrepareVersion = PrepareVersion { version: ClusterVersion, is_automatic: bool };
            Repair = Repair(message: Box<quorate_engine::repair::RepairMessage>);
            Needed = Needed { group: GroupId };
            Candidacy = Candidacy(candidacy: wire::Candidacy);
            InTerm = InTerm { term: Term, message: Box<NewMessage> };
        }
        only {
            LeaseAsk { group: GroupId, id: RequestId, lease: LeaseId, renew: bool },
            LeaseTold { group: GroupId, id: RequestId, outcome: LeaseOutcome },
            LeaseRenew { group: GroupId, id: RequestId, leases: std::sync::Arc<[LeaseId]> },
            MembershipRefused { id: RequestId, error: ApiError },
            /// Any message that was added after this path was replaced.
            Later(Box<NewMessage>),
        }
        into {
            NodeMessage::Later(message) => *message,
            NodeMessage::LeaseAsk { group, id, lease, renew } => {
                NewMessage::Extension(LeaseMessage::Request { group, id, lease, renew }.encode())
            }
            NodeMessage::LeaseRenew { group, id, leases } => {
                NewMessage::Extension(LeaseMessage::Renew { group, id, leases }.encode())
            }
            NodeMessage::LeaseTold { group, id, outcome } => {
                NewMessage::Extension(LeaseMessage::Reply { group, id, outcome }.encode())
            }
            NodeMessage::MembershipRefused { id, error } => {
                let known = wire::REFUSALS.into_iter().find(|it| ApiError::from(it.clone()) == error);
                NewMessage::MembershipRefused { id, error: known.unwrap_or(Error::Unhealthy) }
            }
        }
        from {
            NewMessage::MembershipRefused { id, error } => {
                NodeMessage::MembershipRefused { id, error: error.into() }
            }
            NewMessage::Extension(bytes) => match LeaseMessage::decode(&bytes) {
                Ok(LeaseMessage::Request { group, id, lease, renew }) => {
                    NodeMessage::LeaseAsk { group, id, lease, renew }
                }
                Ok(LeaseMessage::Renew { group, id, leases }) => {
                    NodeMessage::LeaseRenew { group, id, leases }
                }
                Ok(LeaseMessage::Reply { group, id, outcome }) => {
                    NodeMessage::LeaseTold { group, id, outcome }
                }
                Ok(_) => NodeMessage::Later(Box::new(NewMessage::Extension(bytes))),
                Err(_) => unreachable!("only `decode` sees foreign bytes, and it checks them"),
            },
            message => NodeMessage::Later(Box::new(message)),
        }
    }

    impl NodeMessage {
        pub fn encode(&self, out: &mut BytesMut) {
            NewMessage::from(self.clone()).encode(out)
        }
        pub fn min_version(&self) -> ClusterVersion {
            match NewMessage::from(self.clone()) {
                NewMessage::Extension(bytes) => LeaseMessage::decode(&bytes)
                    .map_or(ClusterVersion::LATEST, |message| message.min_version()),
                message => message.min_version(),
            }
        }
        pub fn decode(payload: &Bytes) -> Result<NodeMessage, DecodeError> {
            let message = NewMessage::decode(payload)?;
            if let NewMessage::Extension(bytes) = &message {
                LeaseMessage::decode(bytes)?;
            }
            Ok(message.into())
        }
    }

    #[derive(Debug, Default)]
    pub struct Outbox(outbox::Outbox);

    impl Outbox {
        forward! { mut 0; fn raft = raft(message: Message); fn other = other(to: NodeId, message: NodeMessage); }
        pub fn drain(&mut self, mut send: impl FnMut(NodeId, NodeMessage)) {
            self.0.drain(|to, message| send(to, message.into()))
        }
    }

    #[derive(Debug)]
    pub struct SnapshotServer(snapshots::SnapshotServer);

    impl SnapshotServer {
        pub fn new(chunk_bytes: usize) -> SnapshotServer {
            SnapshotServer(snapshots::SnapshotServer::new(chunk_bytes))
        }
        forward! { mut 0; fn offer = offer(pin: Pin); fn tick = tick(now_ms: u64); }
        pub fn serve(&mut self, fetch: &SnapshotFetch) -> Stored<NodeMessage> {
            Ok(self.0.serve(fetch)?.into())
        }
    }

    #[derive(Debug)]
    pub struct Installer(snapshots::Installer);

    impl Installer {
        pub fn new(store: Store) -> Installer {
            Installer(snapshots::Installer::new::<Keyspace>(store))
        }
        forward! { mut 0; fn step = step(step: InstallStep) -> Stored<InstallOutcome>; }
    }

    pub trait Unfold {
        type Folded: Debug;
        fn unfold(group: GroupId, folded: &Self::Folded) -> Self;
    }

    #[derive(Debug)]
    struct Unfolded<T>(T);

    impl<T: Unfold> Evictable for Unfolded<T> {
        type Evicted = T::Folded;
        fn load(group: GroupId, evicted: &T::Folded) -> Unfolded<T> {
            Unfolded(T::unfold(group, evicted))
        }
    }

    #[derive(Debug)]
    pub struct Folding<T: Unfold>(EvictingMap<Unfolded<T>>);

    impl<T: Unfold> Default for Folding<T> {
        fn default() -> Folding<T> {
            Folding(EvictingMap::default())
        }
    }
    impl<T: Unfold> Index<&GroupId> for Folding<T> {
        type Output = T;
        fn index(&self, group: &GroupId) -> &T {
            &self.0[group].0
        }
    }
    impl<T: Unfold> Folding<T> {
        pub fn insert(&mut self, group: GroupId, value: T) {
            self.0.insert(group, Unfolded(value))
        }
        pub fn remove(&mut self, group: &GroupId) -> Option<T> {
            Some(self.0.remove(group)?.0)
        }
        pub fn contains_key(&self, group: &GroupId) -> bool {
            self.0.contains_key(group)
        }
        pub fn keys(&self) -> std::slice::Iter<'_, GroupId> {
            self.0.keys()
        }
        pub fn get(&self, group: &GroupId) -> Option<&T> {
            Some(&self.0.get(group)?.0)
        }
        pub fn get_mut(&mut self, group: &GroupId) -> Option<&mut T> {
            Some(&mut self.0.get_mut(group)?.0)
        }
        pub fn peek<R>(&self, group: GroupId, look: impl FnOnce(&T) -> R) -> Option<R> {
            self.0.peek(group, |unfolded| look(&unfolded.0))
        }
        pub fn unfolded(&self) -> impl Iterator<Item = (&GroupId, &T)> {
            self.0.loaded().map(|(group, it)| (group, &it.0))
        }
        pub fn fold(&mut self, mut fold: impl FnMut(GroupId, &T) -> Option<T::Folded>) {
            self.0.evict(|group, unfolded| fold(group, &unfolded.0))
        }
    }

    // The applier.

    #[derive(Clone, Debug, PartialEq)]
    pub enum Outcome {
        Reply(Reply),
        Followed(Reply),
        Root(RootReply),
        Answered,
        Members { member: Option<Member>, members: Vec<Member> },
        Departing,
        Compacting,
    }

    #[derive(Clone, Debug, PartialEq)]
    pub struct AppliedEntry {
        pub id: RequestId,
        pub index: LogIndex,
        pub term: Term,
        pub revision: i64,
        pub result: Result<Outcome, ApiError>,
        pub late: Vec<DeferredRange>,
    }

    impl From<AppliedEntry> for kv::AppliedEntry {
        fn from(
            AppliedEntry { id, index, term, revision, result, late }: AppliedEntry,
        ) -> kv::AppliedEntry {
            let committed = |reply| Committed { reply, late, revision };
            let result = result.map(|outcome| match outcome {
                Outcome::Reply(reply) => NewOutcome::Reply(committed(reply)),
                Outcome::Followed(reply) => NewOutcome::Followed(committed(reply)),
                Outcome::Root(reply) => NewOutcome::Root(reply.into()),
                Outcome::Answered => NewOutcome::Answered,
                Outcome::Members { member, members } => NewOutcome::Members { member, members },
                Outcome::Departing => NewOutcome::Departing,
                Outcome::Compacting => NewOutcome::Compacting,
            });
            kv::AppliedEntry { id, index, term, result }
        }
    }

    /// Converts applied entries to the `AppliedEntry` type of earlier releases. That type always
    /// has a revision, so `revision` is used for results that have none.
    fn old_entries(entries: Vec<kv::AppliedEntry>, revision: i64) -> Vec<AppliedEntry> {
        let old = |kv::AppliedEntry { id, index, term, result }| {
            let (mut revision, mut late) = (revision, Vec::new());
            let mut reply = |committed: Committed| {
                (revision, late) = (committed.revision, committed.late);
                committed.reply
            };
            let result = result.map(|outcome| match outcome {
                NewOutcome::Reply(committed) => Outcome::Reply(reply(committed)),
                NewOutcome::Followed(committed) => Outcome::Followed(reply(committed)),
                NewOutcome::Root(reply) => Outcome::Root(reply.into()),
                NewOutcome::Answered => Outcome::Answered,
                NewOutcome::Members { member, members } => Outcome::Members { member, members },
                NewOutcome::Departing => Outcome::Departing,
                NewOutcome::Compacting | NewOutcome::AfterCompaction(_) => Outcome::Compacting,
            });
            AppliedEntry { id, index, term, revision, result, late }
        };
        entries.into_iter().map(old).collect()
    }

    #[derive(Debug)]
    pub struct AppliedBatch {
        pub group: GroupId,
        pub index: LogIndex,
        pub term: Term,
        pub results: Vec<AppliedEntry>,
        pub events: Vec<(i64, Vec<Event>)>,
        pub has_prev_kv: bool,
        pub has_leapt: bool,
        pub lease_changes: Vec<LeaseChange>,
        pub leases_expired: u64,
        pub commands: Vec<(&'static str, bool, u32)>,
        pub tokens: Vec<TokenChange>,
        pub confs: Vec<(LogIndex, Option<ConfChange>)>,
        pub alarms: Option<Vec<(NodeId, AlarmKind)>>,
        pub root: Option<Arc<RootState>>,
        pub view: KeyspaceView,
        pub revision: i64,
        pub state_hash: u64,
        pub sampled_hashes: Vec<(LogIndex, u64)>,
        pub pressure: Pressure,
        pub replaced: Option<SnapshotMeta>,
    }

    impl From<kv::AppliedBatch> for AppliedBatch {
        fn from(new: kv::AppliedBatch) -> AppliedBatch {
            let kv::AppliedBatch {
                group,
                index,
                term,
                changes,
                commands,
                confs,
                alarms,
                view,
                state_hash,
                sampled_hashes,
                pressure,
                replaced,
                ..
            } = new;
            let kv::Changes {
                events: Events { events, has_prev_kv, has_leapt, .. },
                lease_changes,
                leases_expired,
                tokens,
                revision,
                ..
            } = changes;
            let (results, root) = (old_entries(new.results, revision), new.root.map(old_root));
            AppliedBatch {
                group,
                index,
                term,
                results,
                events,
                has_prev_kv,
                has_leapt,
                lease_changes,
                leases_expired,
                commands,
                tokens,
                confs,
                alarms,
                root,
                view,
                revision,
                state_hash,
                sampled_hashes,
                pressure,
                replaced,
            }
        }
    }
    impl From<&AppliedBatch> for kv::AppliedBatch {
        fn from(old: &AppliedBatch) -> kv::AppliedBatch {
            let &AppliedBatch {
                group,
                index,
                term,
                has_prev_kv,
                has_leapt,
                leases_expired,
                revision,
                state_hash,
                pressure,
                ..
            } = old;
            let events = Events { events: old.events.clone(), revision, has_prev_kv, has_leapt };
            let changes = kv::Changes {
                skipped: Default::default(),
                events,
                unreported: None,
                lease_changes: old.lease_changes.clone(),
                leases_expired,
                tokens: old.tokens.clone(),
                revision,
                compact_revision: old.view.compact_revision(),
                alarms_changed: old.alarms.is_some(),
            };
            kv::AppliedBatch {
                group,
                index,
                term,
                results: all(old.results.clone()),
                changes,
                commands: old.commands.clone(),
                confs: old.confs.clone(),
                alarms: old.alarms.clone(),
                root: old.root.clone().map(new_root),
                view: old.view.clone(),
                used_bytes: old.view.bytes(),
                state_hash,
                sampled_hashes: old.sampled_hashes.clone(),
                pressure,
                replaced: old.replaced.clone(),
            }
        }
    }

    /// The state machine's type in earlier releases. It wraps a whole `ApplyWorker`, because the
    /// old `StateLane` has a public `Applier` field and keeps its worker there.
    #[derive(Debug)]
    pub struct Applier(kv::ApplyWorker);

    macro_rules! to_applier {
        ($(fn $name:ident = $target:ident(&$($mutable:ident)?; $($arg:ident: $kind:ty),*) $(-> $result:ty)?;)*) => {
            $(pub fn $name(self: &$($mutable)? Self, $($arg: $kind),*) $(-> $result)? { self.0.applier.$target($($arg),*) })*
        };
    }

    impl Applier {
        to_applier! {
            fn begin_checkpoint = begin_checkpoint(&mut;) -> Stored<CheckpointJob>;
            fn compacting = compacting(&;) -> impl Iterator<Item = GroupId> + '_;
            fn defragment = defragment(&mut;) -> bool;
            fn defragment_if_worth_it = defragment_if_worth_it(&mut;);
            fn defragment_step = defragment_step(&mut;) -> Stored<Option<Defragmented>>;
            fn finish_checkpoint = finish_checkpoint(&mut; done: &CheckpointDone) -> Stored<CheckpointOutcome>;
            fn fold = evict(&mut; now_ms: u64, let_go: impl FnMut(GroupId) -> bool);
            fn groups = groups(&;) -> impl Iterator<Item = GroupId> + '_;
            fn has_defragment_step = has_defragment_step(&;) -> bool;
            fn is_asked_to_defragment = is_asked_to_defragment(&;) -> bool;
            fn is_checkpoint_cheap = is_checkpoint_cheap(&;) -> bool;
            fn is_checkpoint_due = is_checkpoint_due(&;) -> bool;
            fn is_checkpoint_running = is_checkpoint_running(&;) -> bool;
            fn is_checkpoint_urgent = is_checkpoint_urgent(&;) -> bool;
            fn is_fold_due = is_eviction_due(&; now_ms: u64) -> bool;
            fn is_folded = is_evicted(&; group: GroupId) -> bool;
            fn is_overfull = is_overfull(&;) -> bool;
            fn is_too_long = is_too_long(&;) -> bool;
            fn look_at_disk = measure_disk(&mut;);
            fn meta = meta(&; group: GroupId) -> Option<&GroupMeta>;
            fn pin = pin(&mut; group: GroupId) -> Stored<Option<Pin>>;
            fn pressure = pressure(&;) -> Pressure;
            fn request_checkpoint = request_checkpoint(&mut;);
            fn stand_alone = stand_alone(&mut; node: NodeId) -> Stored<Vec<(GroupId, LogIndex, Term)>>;
            fn state_hash = state_hash(&; group: GroupId) -> Option<(LogIndex, u64)>;
            fn store = store(&;) -> &Store;
            fn take_begun = take_opened(&mut;) -> Vec<(GroupId, LogIndex, KeyspaceView)>;
            fn unfold = load(&mut; group: GroupId) -> Stored<()>;
            fn unsaved_entries = unsaved_entries(&;) -> u64;
            fn view = view(&; group: GroupId) -> Option<KeyspaceView>;
        }
        pub fn open(
            store: Store,
            path: PathBuf,
            origin: u64,
            policy: CheckpointPolicy,
            cache_bytes_max: u64,
        ) -> Stored<Applier> {
            Ok(Applier(kv::ApplyWorker::new(kv::Applier::open(
                store,
                path,
                origin,
                policy,
                cache_bytes_max,
            )?)))
        }
        pub fn root(&self) -> Arc<RootState> {
            old_root(self.0.applier.root())
        }
        pub fn apply(&mut self, group: GroupId, entries: &[Entry]) -> Stored<Option<AppliedBatch>> {
            Ok(self.0.applier.apply(group, entries)?.map(Into::into))
        }
        pub fn boot_batch(&self, group: GroupId) -> Stored<AppliedBatch> {
            Ok(self.0.applier.boot_batch(group)?.into())
        }
        pub fn install(&mut self, ready: InstallReady) -> Stored<Option<AppliedBatch>> {
            Ok(self.0.applier.install(ready)?.map(Into::into))
        }
        pub fn compact_step(
            &mut self,
            group: GroupId,
            budget: usize,
        ) -> Stored<(bool, Vec<AppliedEntry>)> {
            let (more, answered) = self.0.applier.compact_step(group, budget)?;
            Ok((more, old_entries(answered, 0)))
        }
        pub fn compaction(&self, group: GroupId) -> Option<(i64, u64)> {
            Some(self.0.applier.compaction(group))
                .filter(|compaction| compaction.is_pending())
                .map(|compaction| (compaction.target, compaction.records))
        }
        pub fn versions(&self, group: GroupId) -> u64 {
            self.0.applier.compaction(group).records
        }
        pub fn want_prev_kv(&mut self, group: GroupId, wanted: bool) {
            if let Some(keyspace) = self.0.applier.machine_mut(group) {
                keyspace.want_prev_kv(wanted);
            }
        }
    }

    // The core's inputs and outputs.

    mirror! {
        #[derive(Debug)]
        Action <=> NewAction {
            Tick = Tick { now_ms: u64 };
            Frame = Frame { from: NodeId, incarnation: Incarnation, message: NodeMessage };
            PeerUp = PeerUp { peer: NodeId };
            PeerDown = PeerDown { peer: NodeId };
            Unreachable = Unreachable { peer: NodeId };
            ProposeRoot = ProposeCluster { token: Token, command: RootCommand };
            Read = Read { group: GroupId, token: Token };
            ReadInAnyPhase = ReadInAnyPhase { group: GroupId, token: Token };
            Transfer = Transfer { group: GroupId, token: Token, to: NodeId };
            Membership = Membership { token: Token, change: MembershipChange };
            Cancel = Cancel { token: Token };
            Persisted = Persisted { batch: BatchId };
            EntriesRead = EntriesRead { group: GroupId, purpose: ReadFor, from: LogIndex, entries: Vec<Entry> };
            CheckpointDone = CheckpointDone { held: Vec<(GroupId, LogIndex)> };
            Space = Space { pressure: Pressure };
            Defragment = Defragment { token: Token };
            Defragmented = Defragmented;
            SnapshotReady = SnapshotReady { group: GroupId, to: NodeId, meta: SnapshotMeta };
            SnapshotFailed = SnapshotFailed { group: GroupId, to: NodeId };
            ChunkInstalled = ChunkInstalled(installed: ChunkInstalled);
            SnapshotDurable = SnapshotDurable { group: GroupId, meta: SnapshotMeta };
            SnapshotRefused = SnapshotRefused { group: GroupId, meta: SnapshotMeta };
            ToldRemoved = RemovalReported { by: NodeId, agreed: bool };
            Stop = Stop;
        }
        only {
            Propose { group: GroupId, token: Token, command: Command },
            ProposeAs { group: GroupId, token: Token, caller: Caller, command: Command },
            KeepAlive { group: GroupId, token: Token, lease: LeaseId },
            LeaseTtl { group: GroupId, token: Token, lease: LeaseId },
            Applied { batch: Box<AppliedBatch> },
            Compacted { answered: Vec<AppliedEntry> },
            /// An action that did not exist in earlier releases. Callers should pass it to the core
            /// unchanged, like any other action.
            Newer(Box<NewAction>),
        }
        into {
            Action::Propose { group, token, command } => {
                NewAction::Propose { group, token, command: command.into() }
            }
            Action::ProposeAs { group, token, caller, command } => {
                NewAction::Propose { group, token, command: Request { caller: Some(caller), command } }
            }
            Action::KeepAlive { group, token, lease } => {
                NewAction::Extension(KvAction::Lease { group, token, lease, renew: true })
            }
            Action::LeaseTtl { group, token, lease } => {
                NewAction::Extension(KvAction::Lease { group, token, lease, renew: false })
            }
            Action::Applied { batch } => NewAction::Applied { batch: Box::new((&*batch).into()) },
            Action::Compacted { answered } => NewAction::Compacted { answered: all(answered) },
            Action::Newer(action) => *action,
        }
        from {
            NewAction::Applied { batch } => Action::Applied { batch: Box::new((*batch).into()) },
            NewAction::Compacted { answered } => Action::Compacted { answered: old_entries(answered, 0) },
            action => Action::Newer(Box::new(action)),
        }
    }

    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Answer {
        Applied {
            reply: Reply,
            late: Vec<DeferredRange>,
            revision: i64,
            index: LogIndex,
            term: Term,
        },
        Root {
            reply: RootReply,
            index: LogIndex,
        },
        Barrier {
            applied: LogIndex,
            term: Term,
        },
        KeptAlive {
            ttl_seconds: i64,
        },
        LeaseTtl {
            granted_seconds: i64,
            remaining_seconds: i64,
        },
        Transferred,
        Defragmented {
            began: bool,
        },
        Members {
            member: Option<Member>,
            members: Vec<Member>,
        },
    }

    impl From<NewAnswer> for Answer {
        fn from(new: NewAnswer) -> Answer {
            match new {
                NewAnswer::Applied {
                    response: Committed { reply, late, revision },
                    index,
                    term,
                } => Answer::Applied { reply, late, revision, index, term },
                NewAnswer::Root { reply, index } => Answer::Root { reply: reply.into(), index },
                NewAnswer::Barrier { applied, term } => Answer::Barrier { applied, term },
                NewAnswer::Extension(KvAnswer::KeptAlive { ttl_seconds }) => {
                    Answer::KeptAlive { ttl_seconds }
                }
                NewAnswer::Extension(KvAnswer::LeaseTtl { granted_seconds, remaining_seconds }) => {
                    Answer::LeaseTtl { granted_seconds, remaining_seconds }
                }
                NewAnswer::Transferred => Answer::Transferred,
                NewAnswer::Defragmented { began } => Answer::Defragmented { began },
                NewAnswer::Members { member, members } => Answer::Members { member, members },
                NewAnswer::Extension(KvAnswer::Renewed(_)) => {
                    unreachable!("no released action renews several leases")
                }
                NewAnswer::Upgrade(_) => unreachable!("no released action asks about upgrades"),
                NewAnswer::Entries { .. } => unreachable!("no released action reads the log"),
            }
        }
    }

    mirror! {
        #[derive(Clone, Debug, PartialEq, Eq)]
        News <=> EngineEvent {
            Leader = LeaderChanged { group: GroupId, term: Term, leader: NodeId, before: NodeId };
            MemberAdded = MemberAdded(member: Member);
            MemberRemoved = MemberRemoved(member: Member);
            MemberPromoted = MemberPromoted(member: Member);
            MemberDemoted = MemberDemoted(member: Member);
            MemberMoved = MemberUrlsChanged(member: Member);
            MemberPublished = MemberPublished(member: Member);
            KeyspaceMoves = ReplicasMoving { name: String, to: Members, reason: Reason, is_done: bool, remaining: usize };
            AlarmRaised = AlarmRaised { group: GroupId, member: NodeId, alarm: AlarmKind };
            AlarmDisarmed = AlarmDisarmed { group: GroupId, member: NodeId, alarm: AlarmKind };
        }
        only {
            NoLeader { group: GroupId, term: Term, for_ms: u64, away: Vec<NodeId> },
        }
        into {
            News::NoLeader { group, term, for_ms, away } => EngineEvent::NoLeader { group, term, for_ms, unreachable: away },
        }
        from {
            EngineEvent::NoLeader { group, term, for_ms, unreachable } => News::NoLeader { group, term, for_ms, away: unreachable },
            _ => unreachable!("`old_effect` handles the other events"), }
    }

    #[derive(Clone, Copy, Debug)]
    pub struct Compacted {
        pub group: GroupId,
        pub revision: i64,
        pub removed: u64,
        pub took_ms: u64,
        pub pressure: Pressure,
    }

    #[derive(Debug)]
    pub enum Told {
        Note(GroupId, Note),
        Difference(GroupId, Difference),
        News(News),
        Compacts(GroupId, Progress),
        Room(GroupId),
        Offered { group: GroupId, to: NodeId, meta: SnapshotMeta },
        Installed { group: GroupId, meta: SnapshotMeta },
        Saved(Causes),
        Compacted(Compacted),
        Defragments { path: PathBuf, sizes: Sizes },
        Defragmented { path: PathBuf, done: Defragmented, took_ms: u64 },
    }

    #[derive(Debug)]
    pub enum Effect {
        Core(Action),
        Log(WalJob),
        State(StateJob),
        Store(StoreJob),
        Roles { roles: Vec<SoftState>, stepped: BTreeMap<GroupId, Stepped> },
        Send { to: NodeId, message: NodeMessage },
        SendPiece { to: NodeId, message: NodeMessage },
        Answer { token: Token, answer: Result<Answer, ApiError> },
        Root(Arc<RootState>),
        Refuse(NodeId, NotAdmitted),
        Publish(Box<AppliedBatch>),
        View { group: GroupId, applied: LogIndex, view: KeyspaceView },
        Pressure(Pressure),
        Tokens { group: GroupId, applied: LogIndex, changes: Vec<TokenChange> },
        Events { group: GroupId, events: Events },
        Wake(GroupId),
        Tell(Told),
        Stop(StopReason),
    }

    /// Converts an effect to the type of earlier releases. Returns `None` for an event that those
    /// releases lack and that is only logged.
    fn old_effect(effect: NewEffect) -> Option<Effect> {
        Some(match effect {
            NewEffect::Core(action) => Effect::Core(action.into()),
            NewEffect::Log(job) => Effect::Log(job),
            NewEffect::State(job) => Effect::State(job),
            NewEffect::Store(job) => Effect::Store(job),
            NewEffect::Roles { roles, stepped } => Effect::Roles { roles, stepped },
            NewEffect::Send { to, message } => Effect::Send { to, message: message.into() },
            NewEffect::SendChunk { to, message } => {
                Effect::SendPiece { to, message: message.into() }
            }
            NewEffect::Answer { token, answer } => {
                Effect::Answer { token, answer: answer.map(Into::into) }
            }
            NewEffect::Root(root) => Effect::Root(old_root(root)),
            NewEffect::Refuse(peer, why) => Effect::Refuse(peer, why),
            NewEffect::Publish(batch) => Effect::Publish(Box::new((*batch).into())),
            NewEffect::View { group, applied, view } => Effect::View { group, applied, view },
            NewEffect::Pressure(pressure) => Effect::Pressure(pressure),
            NewEffect::Extension(KvEffect::Tokens { group, applied, changes }) => {
                Effect::Tokens { group, applied, changes }
            }
            NewEffect::Extension(KvEffect::Events { group, events, .. }) => {
                Effect::Events { group, events }
            }
            NewEffect::Extension(KvEffect::AutoCompaction(group, progress)) => {
                Effect::Tell(Told::Compacts(group, progress))
            }
            NewEffect::Extension(KvEffect::Followed(_) | KvEffect::Count(..)) => return None,
            NewEffect::Wake(group) => Effect::Wake(group),
            NewEffect::Stop(reason) => Effect::Stop(reason),
            NewEffect::Report(event) => Effect::Tell(match event {
                EngineEvent::DiskChanged(_)
                | EngineEvent::LeaderTransferBegun { .. }
                | EngineEvent::LeaderTransferPostponed { .. }
                | EngineEvent::SnapshotTooLarge(_)
                | EngineEvent::TransferFailed(..)
                | EngineEvent::Impaired(_)
                | EngineEvent::DiskStalled(_)
                | EngineEvent::Blocked(_)
                | EngineEvent::VerdictsChanged(_)
                | EngineEvent::ClusterVersionRaised(_)
                | EngineEvent::ProposalDropped { .. } => return None,
                EngineEvent::Raft(group, note) => Told::Note(group, note),
                EngineEvent::HashMismatch(group, found) => Told::Difference(group, found),
                EngineEvent::SpaceRecovered(group) => Told::Room(group),
                EngineEvent::SnapshotOffered { group, to, meta } => {
                    Told::Offered { group, to, meta }
                }
                EngineEvent::SnapshotInstalled { group, meta } => Told::Installed { group, meta },
                EngineEvent::Checkpointed(written) => Told::Saved(written),
                EngineEvent::Compacted(workers::apply::Compacted {
                    group,
                    target,
                    removed,
                    took_ms,
                    pressure,
                }) => Told::Compacted(Compacted {
                    group,
                    revision: target,
                    removed,
                    took_ms,
                    pressure,
                }),
                EngineEvent::DefragmentationStarted { path, sizes } => {
                    Told::Defragments { path, sizes }
                }
                EngineEvent::Defragmented { path, done, took_ms } => {
                    Told::Defragmented { path, done, took_ms }
                }
                event => Told::News(event.into()),
            }),
        })
    }

    fn old_effects(effects: Vec<NewEffect>) -> Vec<Effect> {
        effects.into_iter().filter_map(old_effect).collect()
    }

    pub fn publish(batch: Box<AppliedBatch>) -> Vec<Effect> {
        old_effects(quorate_engine::core::effect::publish(Box::new((&*batch).into())))
    }

    // Reads.

    mirror! {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        Reader <=> NewReader { Client = Client(token: Token); Membership = Membership; }
        only { Lease { asker: LeaseAsker, lease: LeaseId, renew: bool, term: Term } }
        into {
            Reader::Lease { asker, lease, renew, term } => {
                NewReader::Extension(LeaseReader { asker, lease, renew, term })
            }
        }
        from {
            NewReader::Extension(LeaseReader { asker, lease, renew, term }) => {
                Reader::Lease { asker, lease, renew, term }
            }
        }
    }

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Waiting {
        pub reader: Reader,
        pub start_ms: u64,
        pub deadline_ms: u64,
    }

    impl From<reads::Waiting<LeaseReader>> for Waiting {
        fn from(new: reads::Waiting<LeaseReader>) -> Waiting {
            Waiting {
                reader: new.reader.into(),
                start_ms: new.start_ms,
                deadline_ms: new.deadline_ms,
            }
        }
    }

    #[derive(Debug, Default)]
    pub struct Reads(reads::Reads<LeaseReader>);

    impl Reads {
        forward! { 0;
            fn is_empty = is_empty() -> bool;
            fn is_late = is_late(now_ms: u64) -> bool;
            fn is_queued = is_queued() -> bool;
            fn len = len() -> usize;
        }
        forward! { mut 0;
            fn cancel = cancel(token: Token) -> bool;
            fn dropped = dropped(context: u64, now_ms: u64);
            fn issue = issue(now_ms: u64, context: u64) -> bool;
            fn ready = ready(context: u64, index: LogIndex);
        }
        pub fn push(&mut self, Waiting { reader, start_ms, deadline_ms }: Waiting) {
            self.0.push(reads::Waiting { reader: reader.into(), start_ms, deadline_ms })
        }
        pub fn leader_changed(&mut self) -> Vec<Waiting> {
            all(self.0.leader_changed())
        }
        pub fn take_all(&mut self) -> Vec<Waiting> {
            all(self.0.take_all())
        }
        pub fn take_applied(&mut self, applied: LogIndex) -> Vec<Waiting> {
            all(self.0.take_applied(applied))
        }
        pub fn tick(&mut self, now_ms: u64) -> Vec<Waiting> {
            all(self.0.tick(now_ms))
        }
    }

    // Configuration.

    /// Declares the `CoreConfig` of earlier releases, and its conversions to and from the engine's
    /// type. The arguments are the fields that both types have.
    macro_rules! core_config {
        ($($field:ident: $kind:ty),*) => {
            #[derive(Clone, Debug)]
            pub struct CoreConfig {
                $(pub $field: $kind,)*
                pub rests: QuiescenceConfig,
                pub lease_checkpoint_ms: Option<u64>,
                pub auto_compaction: Option<Retention>,
                pub watch_bytes_max: usize,
            }
            impl CoreConfig {
                fn join(core: config::CoreConfig, kv: KvConfig) -> CoreConfig {
                    let KvConfig { lease_checkpoint_ms, auto_compaction, watch_bytes_max } = kv;
                    let rests = core.quiescence;
                    CoreConfig { $($field: core.$field,)* rests, lease_checkpoint_ms, auto_compaction, watch_bytes_max }
                }
                fn split(self) -> (config::CoreConfig, KvConfig) {
                    let CoreConfig { lease_checkpoint_ms, auto_compaction, watch_bytes_max, .. } = self;
                    let core = config::CoreConfig { $($field: self.$field,)* quiescence: self.rests };
                    (core, KvConfig { lease_checkpoint_ms, auto_compaction, watch_bytes_max })
                }
            }
        };
    }
    core_config! {
        cluster: ClusterId, node: NodeId, incarnation: Incarnation, origin: u64, seed: u64,
        name: String, client_urls: Vec<String>, tick_ms: u64, election_ticks: u32, pre_vote: bool,
        bounds: Bounds, trim: TrimPolicy, tail_bytes: u64, waiting_bytes_max: usize,
        request_bytes_max: usize, quota_bytes: u64, disk_reserve_bytes: u64, pending_max: usize,
        strict_reconfig: bool, learners_max: usize, healthy_ms: u64, deleted_grace_ms: u64,
        lost_ms: u64, upgrade: UpgradeConfig
    }

    impl CoreConfig {
        pub fn new(
            cluster: ClusterId,
            node: NodeId,
            incarnation: Incarnation,
            origin: u64,
        ) -> CoreConfig {
            CoreConfig::join(
                config::CoreConfig::new(cluster, node, incarnation, origin),
                KvConfig::default(),
            )
        }
        pub fn election_ms(&self) -> u64 {
            self.clone().split().0.election_ms()
        }
        pub fn request_ms(&self) -> u64 {
            self.clone().split().0.request_ms()
        }
        pub fn ttl_seconds_min(&self) -> i64 {
            kv::admission::ttl_seconds_min(&self.clone().split().0)
        }
    }

    #[derive(Clone, Debug)]
    pub struct BootConfig {
        pub data_dir: PathBuf,
        pub wal_dir: Option<PathBuf>,
        pub core: CoreConfig,
        pub founding: Bootstrap,
        pub wal: WalOptions,
        pub store: StoreOptions,
        pub checkpoint: CheckpointPolicy,
        pub chunk_bytes: usize,
    }

    impl From<BootConfig> for kv::BootConfig {
        fn from(old: BootConfig) -> kv::BootConfig {
            let BootConfig {
                data_dir,
                wal_dir,
                core,
                founding,
                wal,
                store,
                checkpoint,
                chunk_bytes,
            } = old;
            let (core, extension) = core.split();
            kv::BootConfig {
                data_dir,
                wal_dir,
                core,
                extension,
                bootstrap: founding,
                wal,
                store,
                checkpoint,
                chunk_bytes,
            }
        }
    }
    impl From<kv::BootConfig> for BootConfig {
        fn from(new: kv::BootConfig) -> BootConfig {
            let kv::BootConfig {
                data_dir,
                wal_dir,
                core,
                extension,
                bootstrap,
                wal,
                store,
                checkpoint,
                chunk_bytes,
            } = new;
            BootConfig {
                data_dir,
                wal_dir,
                core: CoreConfig::join(core, extension),
                founding: bootstrap,
                wal,
                store,
                checkpoint,
                chunk_bytes,
            }
        }
    }
    impl BootConfig {
        pub fn new(
            data_dir: impl Into<PathBuf>,
            core: CoreConfig,
            founding: Bootstrap,
        ) -> BootConfig {
            let (core, extension) = core.split();
            kv::BootConfig { extension, ..kv::BootConfig::new(data_dir, core, founding) }.into()
        }
        pub fn store_path(&self) -> PathBuf {
            kv::BootConfig::from(self.clone()).store_path()
        }
        pub fn wal_path(&self) -> PathBuf {
            kv::BootConfig::from(self.clone()).wal_path()
        }
    }

    // The types of earlier releases for the engine's core and its workers.

    #[derive(Debug)]
    pub struct GroupStart {
        pub group: GroupId,
        pub boot: Boot,
        pub state: AppliedBatch,
    }

    #[derive(Debug)]
    pub struct Core {
        core: kv::Core,
        config: CoreConfig,
        root: OnceLock<Arc<RootState>>,
    }

    impl Core {
        fn wrap(core: kv::Core) -> Core {
            let config = CoreConfig::join(core.config().clone(), core.extension.config.clone());
            Core { core, config, root: OnceLock::new() }
        }
        pub fn new(
            config: CoreConfig,
            starts: Vec<GroupStart>,
            root: Arc<RootState>,
            orphans: BTreeMap<GroupId, Boot>,
        ) -> Core {
            let start = |GroupStart { group, boot, state }| quorate_engine::core::GroupStart {
                group,
                boot,
                state: (&state).into(),
            };
            let (config, extension) = config.split();
            Core::wrap(kv::Core::new(
                config,
                extension,
                starts.into_iter().map(start).collect(),
                new_root(root),
                orphans,
            ))
        }
        forward! { core;
            fn admit = admit(from: NodeId, incarnation: Incarnation) -> Result<(), NotAdmitted>;
            fn applied_index = applied_index(group: GroupId) -> Option<LogIndex>;
            fn awake_groups = awake_groups() -> usize;
            fn commit_index = commit_index(group: GroupId) -> Option<LogIndex>;
            fn group_ids = group_ids() -> impl Iterator<Item = GroupId> + '_;
            fn leads_others = leads_others(group: GroupId) -> bool;
            fn logged = logged(group: GroupId) -> Option<(HardState, LogIndex)>;
            fn pending = pending() -> usize;
            fn reads_alone = reads_alone(group: GroupId) -> bool;
            fn soft = soft(group: GroupId) -> Option<SoftState>;
            fn status = status(group: GroupId) -> Option<Status>;
        }
        forward! { mut core; fn at = at(now_ms: u64); }
        pub fn config(&self) -> &CoreConfig {
            &self.config
        }
        pub fn root(&self) -> &Arc<RootState> {
            self.root.get_or_init(|| old_root(self.core.root().clone()))
        }
        pub fn handle(&mut self, action: Action) {
            self.root.take();
            self.core.handle(action.into());
        }
        pub fn end_turn(&mut self) -> Vec<Effect> {
            old_effects(self.core.end_iteration())
        }
    }

    #[derive(Debug)]
    pub struct LogLane {
        pub wal: WalOf,
    }

    /// A WAL worker that dereferences to its WAL.
    #[derive(Debug)]
    pub struct WalOf(WalWorker);

    impl Deref for WalOf {
        type Target = Wal;
        fn deref(&self) -> &Wal {
            &self.0.wal
        }
    }
    impl std::ops::DerefMut for WalOf {
        fn deref_mut(&mut self) -> &mut Wal {
            &mut self.0.wal
        }
    }
    impl LogLane {
        pub fn new(wal: Wal) -> LogLane {
            LogLane { wal: WalOf(WalWorker::new(wal)) }
        }
        pub fn add(&mut self, job: WalJob) {
            self.wal.0.add(job)
        }
        pub fn needs_upkeep(&self) -> bool {
            self.wal.0.needs_upkeep()
        }
        pub fn next(&self) -> Option<&WalJob> {
            self.wal.0.next()
        }
        pub fn step(&mut self) -> Stored<Option<Action>> {
            Ok(self.wal.0.step::<Keyspace>()?.map(Into::into))
        }
        pub fn tidy(&mut self) -> Stored<Maintenance> {
            self.wal.0.maintain()
        }
    }

    /// The apply worker under its earlier name. A change to the field `bounds` takes effect at the
    /// next call of `add` or `step`.
    #[derive(Debug)]
    pub struct StateLane {
        pub applier: Applier,
        pub bounds: StateBounds,
    }

    impl StateLane {
        pub fn new(applier: Applier) -> StateLane {
            StateLane { bounds: applier.0.bounds, applier }
        }
        fn worker(&mut self) -> &mut kv::ApplyWorker {
            self.applier.0.bounds = self.bounds;
            &mut self.applier.0
        }
        pub fn add(&mut self, job: StateJob) {
            self.worker().add(job)
        }
        pub fn step(&mut self, now_ms: u64) -> Stored<Vec<Effect>> {
            self.worker().step(now_ms).map(old_effects)
        }
        pub fn idle_at_ms(&self) -> u64 {
            self.applier.0.idle_at_ms()
        }
        pub fn is_over(&self) -> bool {
            self.applier.0.is_over()
        }
        pub fn is_save_urgent(&self) -> bool {
            self.applier.0.is_save_urgent()
        }
        pub fn newest(&self) -> Option<&ApplyJob> {
            self.applier.0.newest()
        }
        pub fn next(&self, now_ms: u64) -> Option<StateStep<'_>> {
            self.applier.0.next(now_ms)
        }
        pub fn waiting(&self) -> usize {
            self.applier.0.waiting()
        }
    }

    /// The store worker under its earlier name. Earlier releases had the public field `server`, so
    /// its value is kept here and lent to the worker during each step.
    #[derive(Debug)]
    pub struct StoreLane {
        pub server: SnapshotServer,
        worker: StoreWorker,
    }

    impl StoreLane {
        fn wrap(worker: StoreWorker) -> StoreLane {
            let mut lane = StoreLane { server: SnapshotServer::new(0), worker };
            lane.swap_server();
            lane
        }
        fn swap_server(&mut self) {
            std::mem::swap(&mut self.server.0, &mut self.worker.server)
        }
        pub fn new(server: SnapshotServer, installer: Installer) -> StoreLane {
            StoreLane::wrap(StoreWorker::new(server.0, installer.0))
        }
        forward! { worker;
            fn is_over = is_over() -> bool;
            fn is_saving = is_saving() -> bool;
            fn next = next() -> Option<StoreStep<'_>>;
            fn waiting = waiting() -> usize;
        }
        forward! { mut worker; fn add = add(job: StoreJob); fn set_gentle = set_gentle(is_paced: bool) -> bool; }
        pub fn step(&mut self) -> Stored<Vec<Effect>> {
            self.swap_server();
            let effects = self.worker.step();
            self.swap_server();
            effects.map(old_effects)
        }
    }

    pub struct Engine {
        pub core: Core,
        pub log: LogLane,
        pub state: StateLane,
        pub store: StoreLane,
        pub lock: Box<dyn DiskLock>,
    }

    impl Debug for Engine {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("Engine").field("node", &self.core.config.node).finish_non_exhaustive()
        }
    }
    impl From<kv::Engine> for Engine {
        fn from(kv::Engine { core, log, state, store, lock }: kv::Engine) -> Engine {
            Engine {
                core: Core::wrap(core),
                log: LogLane { wal: WalOf(log) },
                state: StateLane::new(Applier(state)),
                store: StoreLane::wrap(store),
                lock,
            }
        }
    }

    pub fn boot(disk: Arc<dyn Disk>, config: BootConfig) -> Result<Engine, BootError> {
        Ok(quorate_engine::boot::boot(disk, config.into())?.into())
    }
    pub fn whose(
        disk: &Arc<dyn Disk>,
        data_dir: &Path,
        wal_dir: Option<&Path>,
    ) -> Result<Option<(StoreIdentity, RootState)>, BootError> {
        Ok(quorate_engine::boot::whose(disk, data_dir, wal_dir)?
            .map(|(identity, root)| (identity, (&root).into())))
    }
    pub fn caught_up(
        disk: Arc<dyn Disk>,
        config: BootConfig,
        tail: Tail,
    ) -> Result<Engine, BootError> {
        Ok(force_new_cluster::caught_up(disk, config.into(), tail)?.into())
    }
    pub fn stand_alone(
        disk: Arc<dyn Disk>,
        config: BootConfig,
        tail: Tail,
    ) -> Result<(), BootError> {
        force_new_cluster::stand_alone::<Keyspace>(disk, config.into(), tail)
    }
    pub fn open(
        io: &Io,
        boot_config: BootConfig,
        config: StartConfig,
    ) -> BoxFutureRef<'_, Result<Running, OpenError>> {
        member::start::open(io, boot_config.into(), config)
    }

    // The runtime.

    /// A smart pointer to one field of a value in an `Arc`.
    pub struct Field<O, T>(Arc<O>, fn(&O) -> &T);

    impl<O, T> Deref for Field<O, T> {
        type Target = T;
        fn deref(&self) -> &T {
            self.1(&self.0)
        }
    }

    /// A copy of a field of `member::Shared` in its earlier type, which each dereference refreshes.
    pub struct Converted<T>(Arc<member::Shared>, fn(&member::Shared) -> T, Mutex<T>);

    impl<T> Converted<T> {
        fn new(shared: &Arc<member::Shared>, read: fn(&member::Shared) -> T) -> Converted<T> {
            Converted(shared.clone(), read, read(shared).into())
        }
    }
    impl<T> Deref for Converted<T> {
        type Target = Mutex<T>;
        fn deref(&self) -> &Mutex<T> {
            // Waiting would deadlock a caller that already holds the lock.
            if let Ok(mut copy) = self.2.try_lock() {
                *copy = self.1(&self.0);
            }
            &self.2
        }
    }

    /// Declares a wrapper around an `Arc`. Each listed field of the wrapper dereferences to a field
    /// of the value in the `Arc`. The fields under `own` are stored in the wrapper itself.
    macro_rules! projection {
        ($name:ident of $inner:ty { $($field:ident: $kind:ty = $($path:ident).+,)* } own { $($own:ident: $of:ty,)* }) => {
            pub struct $name { $(pub $field: Field<$inner, $kind>,)* $(pub $own: $of,)* inner: Arc<$inner> }
            impl $name {
                fn wrap(inner: Arc<$inner>, $($own: $of),*) -> $name {
                    $name { $($field: Field(inner.clone(), |slot| &slot.$($path).+),)* $($own,)* inner }
                }
            }
        };
    }
    projection! {
        GroupSlot of member::GroupSlot {
            standing: RaftStatus = status,
            is_whole: AtomicBool = frontend.is_loaded,
            view: Mutex<KeyspaceView> = view,
            watches: Mutex<WatchRegistry> = frontend.watches,
            tokens: Mutex<Tokens> = frontend.tokens,
            computing: Semaphore = frontend.computing,
            share: Option<KeyspaceLimiter> = frontend.limiter,
            auth_enabled: AtomicBool = frontend.auth_enabled,
            is_catching_up: AtomicBool = frontend.is_catching_up,
        }
        own { group: GroupId, cluster: ClusterId, }
    }
    projection! {
        Shared of member::Shared {
            state: Mailbox<StateJob> = state,
            waiters: Waiters = waiters,
            pressure: Mutex<Pressure> = pressure,
            lanes: LongReadQueue = frontend.long_reads,
            upkeep: Notify = frontend.upkeep,
            computing: Semaphore = frontend.computing,
            metrics: Metrics = frontend.metrics,
            telling: EventLogger = frontend.logger,
            election_ms: AtomicU64 = election_ms,
            turns: AtomicU64 = iterations,
            limits: RequestLimits = frontend.limits,
            quota_bytes: u64 = frontend.quota_bytes,
            progress_interval_ms: u64 = frontend.progress_interval_ms,
            fold_ms: u64 = frontend.eviction_delay_ms,
            observer: Option<Arc<dyn Observer>> = frontend.observer,
        }
        own {
            io: Io, cluster: ClusterId, node: NodeId, core: CoreMailbox, root: Converted<Arc<RootState>>,
            watched: Converted<BTreeMap<GroupId, Arc<GroupSlot>>>, streams: OnceLock<Arc<Streams>>,
        }
    }

    pub type Waiters = shared::Waiters<Keyspace>;

    pub struct CoreMailbox(Arc<member::Shared>);

    impl CoreMailbox {
        pub fn send(&self, action: Action) {
            self.0.core.send(action.into())
        }
        #[allow(clippy::result_large_err, reason = "the released signature")]
        pub fn try_send(&self, action: Action, limit: usize) -> Result<(), Action> {
            self.0.core.try_send(action.into(), limit).map_err(Into::into)
        }
    }

    fn old_slot(slot: Arc<member::GroupSlot>) -> Arc<GroupSlot> {
        let (group, cluster) = (slot.group, slot.frontend.cluster);
        Arc::new(GroupSlot::wrap(slot, group, cluster))
    }

    impl GroupSlot {
        forward! { inner;
            fn applied = applied() -> LogIndex;
            fn is_closed = is_closed() -> bool;
            fn leader = leader() -> NodeId;
            fn term = term() -> Term;
            fn view = view() -> KeyspaceView;
        }
    }

    impl Shared {
        pub fn new(
            io: Io,
            cluster: ClusterId,
            node: NodeId,
            limits: RequestLimits,
            quota_bytes: u64,
            progress_interval_ms: u64,
            root: Arc<RootState>,
            pressure: Pressure,
            expected: SlowThresholds,
        ) -> Shared {
            let logger = EventLogger::new(io.clock.clone(), expected, cluster, node);
            let frontend = KvFrontend::new(limits, quota_bytes, progress_interval_ms, logger);
            let inner = Arc::new(member::Shared::new(
                io.clone(),
                cluster,
                node,
                new_root(root),
                pressure,
                frontend,
            ));
            let core = CoreMailbox(inner.clone());
            let root = Converted::new(&inner, |shared| old_root(lock(&shared.root).clone()));
            let watched = Converted::new(&inner, |shared| {
                lock(&shared.frontend.watched)
                    .iter()
                    .map(|(id, shared)| (*id, old_slot(shared.clone())))
                    .collect()
            });
            Shared::wrap(inner, io, cluster, node, core, root, watched, OnceLock::new())
        }
        forward! { inner;
            fn end = end(why: ExitReason);
            fn fold = evict(group: GroupId) -> bool;
            fn is_stopping = is_stopping() -> bool;
            fn show = publish_view(group: GroupId, applied: LogIndex, view: KeyspaceView);
            fn take_end = take_end() -> Option<ExitReason>;
        }
        pub fn figures(&self, group: GroupId) -> Option<GroupStats> {
            Some(GroupStats { leader: self.inner.leader(group)?, ..self.inner.summary(group)? })
        }
        pub fn follow(&self, root: Arc<RootState>) {
            self.inner.follow(new_root(root));
        }
        pub fn slot(&self, group: GroupId) -> Option<Arc<GroupSlot>> {
            self.inner.slot(group).map(old_slot)
        }
        pub fn slots(&self) -> Vec<Arc<GroupSlot>> {
            self.inner.slots().into_iter().map(old_slot).collect()
        }
        pub async fn stopping(&self) {
            self.inner.stopping().await
        }
        pub async fn unfold(&self, group: GroupId) -> Option<Arc<GroupSlot>> {
            self.inner.load(group).await.map(old_slot)
        }
        pub fn tell_standings<T>(
            &self,
            items: impl Iterator<Item = (GroupId, T)>,
            tell: impl FnMut(&RaftStatus, T),
        ) {
            self.inner.update_statuses(items, tell)
        }
    }

    pub struct Streams(Arc<peers::Streams<KvFrontend>>);

    impl Streams {
        pub fn new(node: NodeId) -> Arc<Streams> {
            Arc::new(Streams(peers::Streams::new(node)))
        }
        forward! { 0;
            fn now = now() -> BTreeMap<NodeId, PeerNow>;
            fn peers = peers() -> Option<&Peers>;
            fn refuse = refuse(peer: NodeId, refusal: NotAdmitted);
            fn send = send(to: NodeId, message: NodeMessage);
            fn send_bulk = send_bulk(to: NodeId, message: NodeMessage);
            fn stop = stop();
        }
        pub fn membership(&self, root: &RootState) {
            self.0.membership(&root.into())
        }
        pub async fn start(
            self: &Arc<Self>,
            io: Io,
            local: LocalIdentity,
            listen: Vec<String>,
            ask: Vec<String>,
            shared: &Arc<Shared>,
        ) -> Result<(), StartError> {
            self.0.start(io, local, listen, ask, &shared.inner).await
        }
    }

    pub fn start(shared: Arc<Shared>, member: Engine, streams: Arc<Streams>) -> Running {
        let Engine { core, log, mut state, mut store, lock } = member;
        state.worker();
        store.swap_server();
        let _ = shared.streams.set(streams.clone());
        let _ = shared.inner.streams.set(streams.0.clone());
        let engine = kv::Engine {
            core: core.core,
            log: log.wal.0,
            state: state.applier.0,
            store: store.worker,
            lock,
        };
        tasks::spawn(shared.inner.clone(), engine, streams.0.clone()).into()
    }

    pub async fn run(shared: Arc<Shared>) {
        member::long_reads::run(shared.inner.clone()).await
    }

    impl NodeHandle {
        #[doc(hidden)]
        #[deprecated(note = "use `cluster_state`")]
        pub fn root(&self) -> Arc<RootState> {
            old_root(self.cluster_state())
        }
        #[doc(hidden)]
        #[deprecated(note = "use `propose_cluster`")]
        pub async fn propose_root(&self, command: RootCommand) -> Result<RootReply, ApiError> {
            Ok(self.propose_cluster(command.into()).await?.into())
        }
        #[doc(hidden)]
        #[deprecated(note = "use `load`")]
        pub async fn unfold(&self, group: GroupId) -> Option<NodeHandle> {
            self.load(group).await
        }
    }

    impl AsRef<kv::Applier> for Applier {
        fn as_ref(&self) -> &kv::Applier {
            &self.0.applier
        }
    }
    impl Metrics {
        #[doc(hidden)]
        #[deprecated(note = "use `count_batch`")]
        pub fn applied(&self, batch: &AppliedBatch, took: Duration) {
            self.count_batch(&batch.into(), took)
        }
    }
    impl EventLogger {
        #[doc(hidden)]
        #[deprecated(note = "use `cluster_event`")]
        pub fn news(&self, news: &News) {
            self.cluster_event(&news.clone().into())
        }
        #[doc(hidden)]
        #[deprecated(note = "use `log_compaction`")]
        pub fn compacted(&self, done: &Compacted) {
            let &Compacted { group, revision, removed, took_ms, pressure } = done;
            self.log_compaction(&workers::apply::Compacted {
                group,
                target: revision,
                removed,
                took_ms,
                pressure,
            })
        }
    }
}

pub(crate) mod views {
    use crate::api::services::access::{KeyspaceAccess, Read};
    use crate::member::NodeHandle;
    use quorate_kv::{mvcc::KeyspaceView, types::ApiError};

    #[deprecated(note = "read through a client")]
    pub async fn any_view(node: &NodeHandle, serializable: bool) -> Result<KeyspaceView, ApiError> {
        KeyspaceAccess::new(node).view(Read::Alarms { serializable }).await
    }

    #[deprecated(note = "read through a client")]
    pub async fn fresh_view(
        node: &NodeHandle,
        serializable: bool,
    ) -> Result<KeyspaceView, ApiError> {
        KeyspaceAccess::new(node).view(Read::Keys { serializable }).await
    }
}
