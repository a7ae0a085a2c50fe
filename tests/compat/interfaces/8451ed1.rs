// Public Rust items of 8451ed1 that 9d62c21 lacked and that have been restored. What both releases have is in
// 9d62c21.rs. Nothing here runs. If a line does not compile, restore the item that it uses.
use quorate::api::convert::delete_to_proto as _;
fn _1(a: quorate::types::command::DeleteRangeRequest) { let _: quorate::api::proto::etcdserverpb::DeleteRangeRequest = quorate::api::convert::delete_to_proto(a); }
use quorate::api::convert::event_to_proto as _;
fn _3(a: &quorate::types::reply::Event, b: bool) { let _: quorate::api::proto::mvccpb::Event = quorate::api::convert::event_to_proto(a, b); }
use quorate::api::convert::key_value_from_proto as _;
fn _5(a: quorate::api::proto::mvccpb::KeyValue) { let _: quorate::types::reply::KeyValue = quorate::api::convert::key_value_from_proto(a); }
use quorate::api::convert::put_to_proto as _;
fn _7(a: quorate::types::command::PutRequest) { let _: quorate::api::proto::etcdserverpb::PutRequest = quorate::api::convert::put_to_proto(a); }
use quorate::api::convert::range_to_proto as _;
fn _9(a: quorate::types::command::RangeRequest) { let _: quorate::api::proto::etcdserverpb::RangeRequest = quorate::api::convert::range_to_proto(a); }
use quorate::api::convert::txn_to_proto as _;
fn _11(a: quorate::types::command::TxnRequest) { let _: quorate::api::proto::etcdserverpb::TxnRequest = quorate::api::convert::txn_to_proto(a); }
use quorate::api::metrics::Page as _;
fn _29() where quorate::api::metrics::Page: Default + Send + Sync {}
fn _30(a: &mut quorate::api::metrics::Page, b: &str, c: quorate::api::metrics::Type, d: &str) { let _: () = <quorate::api::metrics::Page>::family(a, b, c, d); }
fn _31(a: quorate::api::metrics::Page) { let _: String = <quorate::api::metrics::Page>::finish(a); }
fn _32() { let _: quorate::api::metrics::Page = <quorate::api::metrics::Page>::new(); }
fn _33(a: &mut quorate::api::metrics::Page, b: &str, c: quorate::api::metrics::Type, d: &str, e: impl std::fmt::Display) { let _: () = <quorate::api::metrics::Page>::one(a, b, c, d, e); }
fn _34(a: &mut quorate::api::metrics::Page, b: &str, c: &[(&str, &str)], d: impl std::fmt::Display) { let _: () = <quorate::api::metrics::Page>::value(a, b, c, d); }
use quorate::api::metrics::Type as _;
fn _36() where quorate::api::metrics::Type: Clone + Copy + Eq + PartialEq + Send + Sync + std::fmt::Debug {}
use quorate::api::metrics::Type::Counter as _;
use quorate::api::metrics::Type::Gauge as _;
fn _65(a: &quorate::btree::Store) { let _: std::collections::BTreeMap<quorate::types::GroupId, bytes::Bytes> = <quorate::btree::Store>::older_group_metas(a); }
fn _70<'a>(a: &quorate::codec::Reader<'a>) { let _: usize = <quorate::codec::Reader<'a>>::offset(a); }
use quorate::io::SECTOR_BYTES as _;
fn _114() { let _: &usize = &quorate::io::SECTOR_BYTES; }
use quorate::io::disk::SECTOR_BYTES as _;
use quorate::multiraft::AppliedBatch as _;
fn _165() where quorate::multiraft::AppliedBatch: Send + Sync + std::fmt::Debug {}
use quorate::multiraft::AppliedEntry as _;
fn _168() where quorate::multiraft::AppliedEntry: Clone + PartialEq + Send + Sync + std::fmt::Debug {}
use quorate::multiraft::BatchId as _;
fn _171(it: &quorate::multiraft::BatchId) { if let quorate::multiraft::BatchId { 0: f0 } = it { let _: &u64 = f0; } }
fn _172() where quorate::multiraft::BatchId: Clone + Copy + Default + Eq + Ord + PartialEq + PartialOrd + Send + Sync + std::fmt::Debug + std::hash::Hash {}
use quorate::multiraft::Host as _;
fn _175(a: &mut quorate::multiraft::Host, b: quorate::raft::Config, c: quorate::raft::Boot) { let _: () = <quorate::multiraft::Host>::add(a, b, c); }
fn _176(a: &mut quorate::multiraft::Host, b: quorate::types::GroupId, c: quorate::types::LogIndex, d: Vec<(quorate::types::LogIndex, Option<quorate::types::ConfChange>)>) { let _: () = <quorate::multiraft::Host>::applied(a, b, c, d); }
fn _178(a: &mut quorate::multiraft::Host, b: quorate::raft::Config, c: quorate::raft::Boot) { let _: () = <quorate::multiraft::Host>::create(a, b, c); }
fn _180(a: &mut quorate::multiraft::Host, b: quorate::types::GroupId) { let _: () = <quorate::multiraft::Host>::drop_log(a, b); }
fn _182(a: &quorate::multiraft::Host) { let _ = <quorate::multiraft::Host>::groups(a); }
fn _185(a: &mut quorate::multiraft::Host, b: quorate::multiraft::BatchId) { let _: () = <quorate::multiraft::Host>::persisted(a, b); }
fn _186(a: &mut quorate::multiraft::Host, b: quorate::types::Message) { let _: () = <quorate::multiraft::Host>::receive(a, b); }
fn _187(a: &mut quorate::multiraft::Host, b: quorate::types::GroupId) { let _: () = <quorate::multiraft::Host>::remove(a, b); }
fn _188(a: &quorate::multiraft::Host, b: quorate::types::GroupId) { let _: Option<&quorate::raft::Replica> = <quorate::multiraft::Host>::replica(a, b); }
fn _189(a: &mut quorate::multiraft::Host) { let _: Option<quorate::multiraft::WalBatch> = <quorate::multiraft::Host>::seal(a); }
fn _192(a: &mut quorate::multiraft::Host) { let _: () = <quorate::multiraft::Host>::tick(a); }
use quorate::multiraft::Installer as _;
fn _198() where quorate::multiraft::Installer: Send + Sync + std::fmt::Debug {}
fn _199(a: quorate::btree::Store) { let _: quorate::multiraft::Installer = <quorate::multiraft::Installer>::new(a); }
fn _200(a: &mut quorate::multiraft::Installer, b: quorate::multiraft::snapshots::InstallStep) { let _: Result<quorate::multiraft::snapshots::InstallOutcome, quorate::types::StorageError> = <quorate::multiraft::Installer>::step(a, b); }
use quorate::multiraft::LogRead as _;
fn _202(it: &quorate::multiraft::LogRead) { if let quorate::multiraft::LogRead { group: f0, purpose: f1, from: f2, to: f3, bytes_max: f4 } = it { let _: &quorate::types::GroupId = f0; let _: &quorate::raft::ReadFor = f1; let _: &quorate::types::LogIndex = f2; let _: &quorate::types::LogIndex = f3; let _: &usize = f4; } }
fn _203() where quorate::multiraft::LogRead: Clone + Copy + Eq + PartialEq + Send + Sync + std::fmt::Debug {}
use quorate::multiraft::SnapshotServer as _;
fn _210() where quorate::multiraft::SnapshotServer: Send + Sync + std::fmt::Debug {}
fn _211(a: usize) { let _: quorate::multiraft::SnapshotServer = <quorate::multiraft::SnapshotServer>::new(a); }
fn _212(a: &mut quorate::multiraft::SnapshotServer, b: quorate::multiraft::snapshots::Pin) { let _: () = <quorate::multiraft::SnapshotServer>::offer(a, b); }
fn _214(a: &mut quorate::multiraft::SnapshotServer, b: &quorate::multiraft::wire::SnapshotFetch) { let _: Result<quorate::multiraft::NodeMessage, quorate::types::StorageError> = <quorate::multiraft::SnapshotServer>::serve(a, b); }
fn _215(a: &mut quorate::multiraft::SnapshotServer, b: u64) { let _: () = <quorate::multiraft::SnapshotServer>::tick(a, b); }
use quorate::multiraft::SoftState as _;
fn _217(it: &quorate::multiraft::SoftState) { if let quorate::multiraft::SoftState { group: f0, leader: f1, role: f2, term: f3 } = it { let _: &quorate::types::GroupId = f0; let _: &quorate::types::NodeId = f1; let _: &quorate::raft::Role = f2; let _: &quorate::types::Term = f3; } }
fn _218() where quorate::multiraft::SoftState: Clone + Copy + Eq + PartialEq + Send + Sync + std::fmt::Debug {}
use quorate::multiraft::Turn as _;
fn _221() where quorate::multiraft::Turn: Default + Send + Sync + std::fmt::Debug {}
fn _222(a: &quorate::multiraft::Turn) { let _: bool = <quorate::multiraft::Turn>::is_empty(a); }
use quorate::multiraft::WalBatch as _;
fn _224(it: &quorate::multiraft::WalBatch) { if let quorate::multiraft::WalBatch { id: f0, batch: f1 } = it { let _: &quorate::multiraft::BatchId = f0; let _: &quorate::wal::Batch = f1; } }
fn _225() where quorate::multiraft::WalBatch: Send + Sync + std::fmt::Debug {}
fn _235(a: &quorate::mvcc::Keyspace) { let _: (quorate::types::LogIndex, quorate::types::Term) = <quorate::mvcc::Keyspace>::applied(a); }
fn _237(a: &quorate::mvcc::Keyspace) { let _: &std::sync::Arc<quorate::auth::AuthState> = <quorate::mvcc::Keyspace>::auth(a); }
fn _238(a: &quorate::mvcc::Keyspace, b: quorate::types::LogIndex) { let _: Option<u64> = <quorate::mvcc::Keyspace>::state_hash_at(a, b); }
fn _239(a: &quorate::mvcc::Keyspace) { let _: Vec<(quorate::types::LogIndex, u64)> = <quorate::mvcc::Keyspace>::state_hashes(a); }
fn _240(a: &quorate::mvcc::KeyspaceView, b: quorate::types::LeaseId, c: bool) { let _: Result<Option<quorate::mvcc::LeaseInfo>, quorate::types::StorageError> = <quorate::mvcc::KeyspaceView>::lease(a, b, c); }
fn _242(a: &quorate::mvcc::watch::Hub) { let _: i64 = <quorate::mvcc::watch::Hub>::revision(a); }
fn _243(a: &mut quorate::mvcc::watch::Hub, b: usize) { let _: () = <quorate::mvcc::watch::Hub>::set_buffer_bytes_max(a, b); }
fn _253(a: &quorate::node::Core) { let _: usize = <quorate::node::Core>::pending(a); }
fn _254(a: &quorate::node::Core) { let _: &std::sync::Arc<quorate::multiraft::RootState> = <quorate::node::Core>::root(a); }
fn _295(a: &mut quorate::node::WatchRoom, b: usize, c: usize) { let _: () = <quorate::node::WatchRoom>::set_bounds(a, b, c); }
fn _330(a: &quorate::node::tokens::Tokens) { let _: bool = <quorate::node::tokens::Tokens>::is_empty(a); }
fn _331(a: &quorate::node::tokens::Tokens) { let _: usize = <quorate::node::tokens::Tokens>::len(a); }
fn _332(a: &quorate::raft::Effects) { let _: bool = <quorate::raft::Effects>::is_empty(a); }
fn _333(a: &quorate::raft::Effects) { let _: usize = <quorate::raft::Effects>::len(a); }
fn _334(a: &quorate::raft::Note) { let _: &'static str = <quorate::raft::Note>::name(a); }
fn _336(a: &quorate::raft::Replica) { let _: quorate::types::NodeId = <quorate::raft::Replica>::id(a); }
fn _338() { let _: quorate::transport::PeerBook = <quorate::transport::PeerBook>::new(); }
fn _340(a: &quorate::transport::Peers) { let _: Vec<String> = <quorate::transport::Peers>::local_addrs(a); }
use quorate::transport::handshake::PeerBook as _;
fn _349(a: &quorate::types::KeyRange, b: &[u8]) { let _: bool = <quorate::types::KeyRange>::contains(a, b); }
use quorate::types::limits::TXN_OPS_DEFAULT as _;
fn _353() { let _: &usize = &quorate::types::limits::TXN_OPS_DEFAULT; }
fn _354(a: &mut quorate::types::prng::Prng, b: u64, c: u64) { let _: bool = <quorate::types::prng::Prng>::chance(a, b, c); }
fn _363(a: &quorate::wal::Wal) { let _: u64 = <quorate::wal::Wal>::tail_bytes(a); }
