//! The `keyspace restore` and `keyspace clone` commands, which create a keyspace from a backup. The
//! new keyspace is either loaded completely or removed.
//!
//! Commands with the same name and source share one load, which is how a killed one is resumed. A
//! command that fails removes only a keyspace that it has created, and the others then start again.

mod settings;

use super::super::{CommandResult, Ctl, Failure, INTERRUPTED, interrupted, snapshot};
use super::{bytes, credentials, explain, phase_of, print_keyspace};
use crate::client::connection::RETRY_DELAY;
use crate::client::password;
use crate::common::progress::Progress;
use crate::utl::backup::{StateFlags, describe};
use crate::utl::backup_location::{Purpose, is_location};
use crate::utl::{WalFlags, temporary};
use bytes::BytesMut;
use clap::{Args, value_parser};
use quorate::api::proto::quorate as pb;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::api::proto::quorate::upgrade_client::UpgradeClient;
use quorate::backup::{AuditRows, ChunkSkipper, Image, Snapshot, SnapshotWriter, Source};
use quorate::continuous::{self, Target};
use quorate::kv::auth::AuthState;
use quorate::kv::codec::load::encode_chunk;
use quorate::kv::types::keyspace::DEFAULT_KEYSPACE;
use quorate::kv::types::load::LoadChunk;
use quorate::kv::types::{ApiError, GroupId, Phase};
use quorate::member::{RestoreError, RestoreSource as _};
use quorate_engine::io::{Disk, OsDisk, biased_select, tokio_backend};
use quorate_engine::types::version::{ClusterVersion, QUORATE_VERSION};
use ring::digest::{SHA256, digest};
use settings::Settings;
use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tonic::Code;

/// How long one chunk is retried while members are unavailable. It grows with `--command-timeout`.
const CHUNK_RETRY_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args)]
pub struct NewKeyspace {
    /// Name of the new keyspace
    name: String,
    /// Copy the keys as of this revision (default: the latest). Users and leases are always copied in their latest state
    #[arg(long, value_parser = value_parser!(i64).range(1..))]
    rev: Option<i64>,
    /// Skip exactly this many revisions, and compact the history unless it is 0. By default, the new
    /// keyspace skips every revision that an earlier keyspace of its name may have used
    #[arg(long, value_parser = value_parser!(i64).range(0..1 << 60))]
    bump_revision: Option<i64>,
    /// Storage quota of each replica, such as 500MB or 2GiB; 0 means that only the server's
    /// --quota-backend-bytes applies. The default is the quota of the source keyspace
    #[arg(long, value_name = "SIZE", value_parser = bytes)]
    quota: Option<u64>,
    /// Number of members that store the keyspace; 0 means every member. The default is the replica
    /// count of the source keyspace
    #[arg(long, value_name = "N")]
    replicas: Option<u64>,
    /// If the source has authentication disabled, leave it so. Otherwise the new keyspace gets
    /// authentication if the default keyspace has it, and root's credentials are printed
    #[arg(long)]
    open: bool,
}

/// The arguments of `keyspace restore` that select the backup, and the keyspace and state in it.
#[derive(Args)]
pub struct Origin {
    /// Backup to restore: a snapshot, a copy of a member's store file (member/snap/db), or the
    /// directory or URL of a continuous backup
    file: PathBuf,
    /// Keyspace to read from the backup. Without this flag, the command reads keyspace NAME if FILE
    /// is a continuous backup. For a snapshot or a store file, it reads the default keyspace. To
    /// prevent a mix-up, the flag is required if the snapshot or store file also contains a
    /// keyspace called NAME
    #[arg(long)]
    from: Option<String>,
    #[command(flatten)]
    state: StateFlags,
    /// Restore the keyspace's last available state, even if a continuous backup ends before the
    /// requested time, or a store file's WAL is known to lack the last writes
    #[arg(long)]
    allow_incomplete: bool,
    #[command(flatten)]
    wal: WalFlags,
}

/// The size of the audit rows in one request.
const AUDIT_BYTES: usize = 128 << 10;

/// Yields the chunks of a keyspace, and then `None`.
type ChunkSource<'a> = Box<dyn FnMut() -> Result<Option<LoadChunk>, RestoreError> + 'a>;

/// What is loaded into a keyspace.
struct Content<'a> {
    chunks: ChunkSource<'a>,
    audit: AuditRows<'a>,
}

impl From<RestoreError> for Failure {
    fn from(error: RestoreError) -> Failure {
        error.to_string().into()
    }
}

/// Opens a snapshot that this process has just written.
fn open_own(file: &Path) -> Result<Snapshot, Failure> {
    match snapshot::open(file)? {
        Source::Snapshot(snapshot) => Ok(snapshot),
        Source::Store(_) => Err(format!("{} is not a snapshot", file.display()).into()),
    }
}

impl NewKeyspace {
    pub(super) async fn clone_of(&self, ctl: &Ctl, source: &str) -> CommandResult {
        let file = temporary("clone");
        let done = async {
            snapshot::fetch(ctl.connection.any_stream().await?, source, &file).await?;
            let export = open_own(&file)?;
            let settings = Settings::from(&export.keyspaces()?[0]);
            self.create_from(ctl, &export, GroupId::ROOT, settings).await
        };

        let done = done.await;
        let _ = OsDisk.unlink(&file);
        done
    }

    pub(super) async fn restore(&self, ctl: &Ctl, origin: &Origin) -> CommandResult {
        if is_location(&origin.file) {
            return self.restore_continuous(ctl, origin).await;
        }
        origin.state.refuse_for_file()?;
        self.restore_file(ctl, origin).await
    }

    async fn restore_continuous(&self, ctl: &Ctl, origin: &Origin) -> CommandResult {
        let mut selection = origin.state.selection(origin.allow_incomplete);
        selection.keyspace = Some(origin.from.clone().unwrap_or_else(|| self.name.clone()));
        match (self.rev, selection.target) {
            (None, _) => {}
            (Some(revision), Target::Latest) => selection.target = Target::Revision(revision),
            (Some(_), _) => {
                return Err(Failure::usage("give only one of --rev, --to-revision and --to-time"));
            }
        }

        let name = origin.file.to_string_lossy();
        let place = origin.state.place.open(&name, Purpose::Read(None))?;
        let prepared = continuous::prepare(&place.location, &selection).await.map_err(|error| {
            let is_unknown = origin.from.is_none() && error.to_string().contains("has no keyspace");
            let hint = if is_unknown { "; select the source keyspace with --from" } else { "" };
            format!("{name}: {error}{hint}")
        })?;

        let report = &prepared.report;
        let (info, replicas) = prepared.settings();
        let settings = Settings::of(info, replicas);
        let load_inputs = format!("{:?}", (report, self.bump_revision, QUORATE_VERSION));
        let audited = prepared.replay()?;
        let open_content = || -> Result<Content<'_>, Failure> {
            let mut replay = prepared.replay()?;
            let chunks = Box::new(move || replay.next_chunk(self.bump_revision.unwrap_or(0)));
            Ok(Content { chunks, audit: audited.audit()? })
        };

        self.create(ctl, &load_inputs, open_content, settings).await?;
        eprint!("{}", describe(report));
        Ok(())
    }

    /// Restores one keyspace from a snapshot or store file: the keyspace named `from`, or the
    /// file's default keyspace if `from` is `None`.
    async fn restore_file(&self, ctl: &Ctl, origin: &Origin) -> CommandResult {
        let file = &origin.file;
        let source = origin.wal.open(file)?;
        source.verify_checksum()?;

        let name = &self.name;
        let has_namesake = source.missing()?.iter().any(|keyspace| keyspace.name == *name)
            || source.keyspaces()?.iter().skip(1).any(|summary| summary.info.name == *name);
        if origin.from.is_none() && has_namesake {
            return Err(format!(
                "{} contains both the default keyspace and a keyspace named {name}. Choose which \
                 one to restore: pass --from={name} or --from=default",
                file.display()
            )
            .into());
        }

        let from = origin.from.as_deref().unwrap_or(DEFAULT_KEYSPACE);
        let is_wanted = |group, name: &str| {
            name == from || (group == GroupId::ROOT && from == DEFAULT_KEYSPACE)
        };
        let found = source
            .keyspaces()?
            .into_iter()
            .find(|summary| is_wanted(summary.group, &summary.info.name));
        let Some(keyspace) = found else {
            let missing = source.missing()?.into_iter().find(|keyspace| keyspace.name == from);
            let why = missing.map_or(
                "run `snapshot status --keyspaces` to list the keyspaces in the file".into(),
                |keyspace| keyspace.reason,
            );
            return Err(format!("{} has no keyspace {from}: {why}", file.display()).into());
        };

        if keyspace.info.phase == Phase::Loading {
            return Err(format!(
                "keyspace {from} is incomplete: it was being restored when the snapshot was taken. \
                 Use a different snapshot"
            )
            .into());
        }
        if let Source::Store(store) = &source
            && !origin.allow_incomplete
        {
            store.check_has_last_writes(keyspace.group)?;
        }

        let settings = Settings::from(&keyspace);
        match source {
            Source::Snapshot(snapshot) => {
                self.create_from(ctl, &snapshot, keyspace.group, settings).await
            }
            Source::Store(store) => {
                let image = Image::export_from_store(&store, keyspace.group);
                let export = temporary("export");
                let written = SnapshotWriter::of_image(image.expect("the store has listed it"))
                    .write_file(&OsDisk, &export)
                    .map_err(|error| error.to_string().into());
                let snapshot = written.and_then(|_| open_own(&export));

                // The open file stays readable after it is unlinked.
                let _ = OsDisk.unlink(&export);
                self.create_from(ctl, &snapshot?, GroupId::ROOT, settings).await
            }
        }
    }

    /// Creates the keyspace and loads it from `snapshot`. `group` is the Raft group ID of the
    /// source keyspace in that snapshot. `settings` has the source keyspace's quota, limits and
    /// replica count. Command-line flags override the quota and the replica count.
    async fn create_from(
        &self,
        ctl: &Ctl,
        snapshot: &Snapshot,
        group: GroupId,
        settings: Settings,
    ) -> CommandResult {
        let open_content = || -> Result<Content<'_>, Failure> {
            let mut chunks = snapshot.chunks(group, self.rev, self.bump_revision.unwrap_or(0))?;
            let audit = snapshot.audit(group, self.rev.unwrap_or(i64::MAX))?;
            Ok(Content { chunks: Box::new(move || chunks.next_chunk()), audit })
        };

        // These inputs determine the data to load, so they identify this restore. If the command is
        // killed and rerun with the same inputs, the server resumes the interrupted restore.
        let load_inputs =
            (snapshot.sum().stated()?, group, self.rev, self.bump_revision, QUORATE_VERSION);
        self.create(ctl, &format!("{load_inputs:?}"), open_content, settings).await
    }

    /// Creates the keyspace and loads the chunks into it. If it is removed meanwhile, as by another
    /// command that shared the load and has failed, this one starts again once.
    async fn create<'a>(
        &self,
        ctl: &Ctl,
        load_inputs: &str,
        open_content: impl Fn() -> Result<Content<'a>, Failure>,
        settings: Settings,
    ) -> CommandResult {
        let removed = tonic::Status::from(ApiError::KeyspaceNotFound);
        match self.try_create(ctl, load_inputs, open_content()?, settings.clone()).await {
            Err(failure) if failure.text.contains(removed.message()) => {
                eprintln!("Another command has removed the partly loaded keyspace; starting again");
                self.try_create(ctl, load_inputs, open_content()?, settings).await
            }
            done => done,
        }
    }

    /// Creates the keyspace and loads `chunks` into it. `load_inputs` describes every input that
    /// determines the chunks. A hash of `load_inputs` is sent as the load ID, by which the server
    /// recognizes a rerun of the same restore.
    async fn try_create(
        &self,
        ctl: &Ctl,
        load_inputs: &str,
        Content { mut chunks, mut audit }: Content<'_>,
        mut settings: Settings,
    ) -> CommandResult {
        let interrupted = interrupted()?;

        // If the keyspace exists already, another command may be loading it, so a failure of this
        // one must not remove it.
        let is_shared = phase_of(ctl, &self.name).await.is_some();

        let load_inputs = digest(&SHA256, load_inputs.as_bytes());
        let replicas = match self.replicas {
            Some(replicas) => replicas,
            None => settings.possible_replicas(ctl, &self.name).await?,
        };
        settings.quota_bytes = self.quota.unwrap_or(settings.quota_bytes);
        let create = pb::KeyspaceCreateRequest {
            name: self.name.clone(),
            quota_bytes: self.quota.unwrap_or(0),
            to_load: true,
            load_id: u64::from_be_bytes(*load_inputs.as_ref().first_chunk().expect("32 bytes")),
            copies: replicas,
            ..Default::default()
        };
        let version = cluster_version(ctl).await?;
        let skipper = ChunkSkipper::new(version, self.bump_revision.is_none());
        if version < ClusterVersion::V6 {
            audit = Box::new(std::iter::empty());
        }

        settings.open = self.open;
        if !self.open && credentials::cluster_has_auth(ctl).await? {
            settings.root_password = password::generate()?;
        }

        // The source's users arrive with the last chunk. If they have authentication enabled, the
        // generated password is not used, and so is not printed.
        let mut source_has_auth = false;
        let chunks: ChunkSource<'_> = Box::new(|| {
            let chunk = chunks()?;
            if let Some(LoadChunk { end: Some(end), .. }) = &chunk {
                source_has_auth =
                    AuthState::load(end.users.clone()).is_ok_and(|it| it.is_enabled());
            }
            Ok(chunk)
        });

        let mut client = KeyspacesClient::new(ctl.member().await?);
        let created = match client.create(create).await {
            Ok(reply) => reply.into_inner(),
            Err(status) => return Err(explain(ctl, &self.name, replicas, status.into()).await),
        };
        if created.phase() != pb::KeyspacePhase::Loading {
            // An earlier run of this command has already completed the restore. Report an error
            // rather than success, because clients may have modified the keyspace since then.
            return Err(format!(
                "keyspace {} was already restored from this source by an earlier command, so this \
                 command changed nothing",
                created.name
            )
            .into());
        }

        let loaded = biased_select! {
            () = interrupted => Err(Failure::new(INTERRUPTED, "interrupted")),
            loaded = load(ctl, created.clone(), Content { chunks, audit }, skipper, &settings) => loaded,
        };

        match loaded {
            Ok(keyspace) if source_has_auth || settings.root_password.is_empty() => {
                print_keyspace(ctl, &keyspace)
            }
            Ok(_) => credentials::print(ctl, &self.name, &settings.root_password).await,
            Err(mut failure) => {
                if failure.text.ends_with("database space exceeded") {
                    failure.text += "; the restored data exceeds one of these limits: the \
                        keyspace's quota (--quota), the server's --quota-backend-bytes, or the \
                        free disk space of a member";
                }

                if is_shared || delete_partial(ctl, &created).await.is_err() {
                    failure.text += &format!(
                        "; a partly restored keyspace may remain: run `keyspace list {}` to see \
                         whether it exists",
                        created.name
                    );
                }
                Err(failure)
            }
        }
    }
}

async fn cluster_version(ctl: &Ctl) -> Result<ClusterVersion, Failure> {
    let mut client = UpgradeClient::new(ctl.member().await?);
    let status = client.status(pb::UpgradeStatusRequest {}).await?.into_inner();
    Ok(ClusterVersion(status.cluster_version.try_into().unwrap_or(u32::MAX)))
}

async fn load(
    ctl: &Ctl,
    mut keyspace: pb::Keyspace,
    Content { mut chunks, mut audit }: Content<'_>,
    mut skipper: ChunkSkipper,
    settings: &Settings,
) -> Result<pb::Keyspace, Failure> {
    let mut client = KeyspacesClient::new(ctl.member().await?);
    let mut progress = Progress::of_bytes("restore", 0);
    let io = tokio_backend::io(tokio::runtime::Handle::current());
    let mut pass = |chunk| skipper.pass(chunk, io.clock.wall_ms(), io.entropy.u64());

    let mut unsent = VecDeque::new();
    loop {
        if unsent.is_empty() {
            unsent.extend(chunks()?.into_iter().flat_map(&mut pass));
        }
        let Some(chunk) = unsent.front() else { break };

        let pb::Keyspace { name, cluster_id, .. } = keyspace;
        let mut request = pb::KeyspaceLoadRequest {
            name,
            cluster_id,
            open: settings.open,
            root_password: settings.root_password.clone(),
            ..Default::default()
        };

        // The audit precedes the last chunk.
        if chunk.end.is_some() {
            request.audit = next_rows(&mut audit)?;
        }
        let is_last = chunk.end.is_some() && request.audit.is_empty();
        if request.audit.is_empty() {
            let mut bytes = BytesMut::new();
            encode_chunk(chunk, &mut bytes);
            request.piece = bytes.freeze();
            unsent.pop_front();
        }

        let until = Instant::now() + ctl.connection.scaled(CHUNK_RETRY_TIMEOUT);
        keyspace = loop {
            let attempt = async {
                // Apply the quota and limits as late as possible: just before the last chunk, which
                // opens the keyspace to clients. If they applied earlier, the quota could reject
                // the data of a source keyspace that was full, and rate limits would slow the
                // restore down.
                if is_last {
                    settings.apply(ctl, &request.name).await?;
                }
                client.load(request.clone()).await
            };
            match attempt.await {
                Ok(response) => break response.into_inner(),
                Err(status) if is_final(&status) || Instant::now() > until => {
                    return Err(status.into());
                }
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
            client = ctl.member().await.map_or(client, KeyspacesClient::new);
        };

        progress.add(request.piece.len() as u64);
    }
    Ok(keyspace)
}

fn next_rows(audit: &mut AuditRows<'_>) -> Result<Vec<pb::KeyspaceRow>, RestoreError> {
    let (mut rows, mut bytes) = (Vec::new(), 0);
    while bytes < AUDIT_BYTES
        && let Some((key, value)) = audit.next().transpose()?
    {
        bytes += key.len() + value.len();
        rows.push(pb::KeyspaceRow { key, value });
    }
    Ok(rows)
}

fn is_final(status: &tonic::Status) -> bool {
    match status.code() {
        Code::ResourceExhausted => !status.message().ends_with("too many requests"),
        Code::InvalidArgument | Code::NotFound | Code::PermissionDenied | Code::DataLoss => true,
        _ => false,
    }
}

/// Deletes the partially loaded keyspace, unless its load has completed in the meantime.
async fn delete_partial(ctl: &Ctl, created: &pb::Keyspace) -> CommandResult {
    let (name, cluster_id) = (created.name.clone(), created.cluster_id);
    let delete = pb::KeyspaceDeleteRequest { name, cluster_id, now: true, only_loading: true };
    KeyspacesClient::new(ctl.member().await?).delete(delete).await?;
    Ok(())
}
