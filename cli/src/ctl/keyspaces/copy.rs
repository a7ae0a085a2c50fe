//! `keyspace restore` and `keyspace clone`: a new keyspace of what a snapshot holds, whole or not at all.

use super::super::connect::RETRY;
use super::super::{Ctl, Done, Failure, INTERRUPTED, interrupted, snapshot};
use super::{bytes, one};
use crate::progress::Progress;
use crate::utl::temporary;
use bytes::BytesMut;
use clap::{Args, value_parser};
use quorate::api::proto::quorate as pb;
use quorate::api::proto::quorate::keyspaces_client::KeyspacesClient;
use quorate::backup::{self, Pieces, Source};
use quorate::codec::load::encode_piece;
use quorate::io::{Disk, OsDisk, biased_select};
use quorate::node::{RestoreError, RestoreSource as _};
use quorate::types::keyspace::DEFAULT_KEYSPACE;
use quorate::types::version::QUORATE_VERSION;
use quorate::types::{GroupId, Phase};
use ring::digest::{SHA256, digest};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tonic::Code;

/// For how long one piece is sent again while members come and go.
const PATIENCE: Duration = Duration::from_secs(60);

#[derive(Args)]
pub struct New {
    /// The new keyspace
    name: String,
    /// Its keys as they were at this revision; users and leases are the newest
    #[arg(long, value_parser = value_parser!(i64).range(1..))]
    rev: Option<i64>,
    /// Leave out so many revisions and compact: clients that have seen later ones (Kubernetes) list anew
    #[arg(long, default_value_t = 0, value_parser = value_parser!(i64).range(0..1 << 60))]
    bump_revision: i64,
    /// What it may take on each member, as 500MB or 2GiB; 0 is all there is
    #[arg(long, default_value = "0", value_parser = bytes)]
    quota: u64,
    /// On so many members, and then in their snapshots alone; 0 is on all, for good
    #[arg(long, default_value_t = 0)]
    copies: u64,
}

impl From<RestoreError> for Failure {
    fn from(error: RestoreError) -> Failure {
        error.to_string().into()
    }
}

impl New {
    pub(super) async fn clone_of(&self, ctl: &Ctl, source: &str) -> Done {
        let file = temporary("clone");
        let done = async {
            snapshot::fetch(ctl.connection.any_stream().await?, Some(source), &file).await?;
            self.restore(ctl, &file, DEFAULT_KEYSPACE).await
        };
        let done = done.await;
        let _ = OsDisk.unlink(&file);
        done
    }

    /// Of the keyspace that the file calls `from`.
    pub(super) async fn restore(&self, ctl: &Ctl, file: &Path, from: &str) -> Done {
        let source = backup::open(&(Arc::new(OsDisk) as Arc<dyn Disk>), file)?;
        source.check_sum()?;
        let (Some(sum), Source::Snapshot(snapshot)) = (source.sum(), source) else {
            return Err(format!("{} is a member's store, not a snapshot", file.display()).into());
        };
        let named = snapshot.listed()?.into_iter().find(|(_, keyspace)| keyspace.name == from);
        let group = match named {
            Some((_, keyspace)) if keyspace.phase == Phase::Loading => {
                return Err(format!("{from} was being restored when the snapshot was taken").into());
            }
            Some((group, _)) => group,
            None if from == DEFAULT_KEYSPACE => GroupId::ROOT,
            None => return Err(format!("{} has no keyspace {from}", file.display()).into()),
        };
        let pieces = snapshot.pieces(group, self.rev, self.bump_revision)?;
        let interrupted = interrupted()?;
        // All that the pieces depend on: the same command goes on with what a killed one has left.
        let recipe = (sum.stated()?, from, self.rev, self.bump_revision, QUORATE_VERSION);
        let recipe = digest(&SHA256, format!("{recipe:?}").as_bytes());
        let create = pb::KeyspaceCreateRequest {
            name: self.name.clone(),
            quota_bytes: self.quota,
            to_load: true,
            load_id: u64::from_be_bytes(*recipe.as_ref().first_chunk().expect("32 bytes")),
            copies: self.copies,
        };
        let made = KeyspacesClient::new(ctl.member().await?).create(create).await?.into_inner();
        if made.phase() != pb::KeyspacePhase::Loading {
            // It may have been written since: whoever wants it as the file has it must not think that it is.
            return Err(
                format!("{} was made of this before, and is left as it is", made.name).into()
            );
        }
        let loaded = biased_select! {
            () = interrupted => Err(Failure::new(INTERRUPTED, "interrupted")),
            loaded = load(ctl, made.clone(), pieces) => loaded,
        };
        match loaded {
            Ok(keyspace) => one(ctl, &keyspace),
            Err(mut failure) => {
                if give_up(ctl, &made).await.is_err() {
                    failure.text += &format!("; see what is left: keyspace list {}", made.name);
                }
                Err(failure)
            }
        }
    }
}

async fn load(
    ctl: &Ctl,
    mut keyspace: pb::Keyspace,
    mut pieces: Pieces<'_>,
) -> Result<pb::Keyspace, Failure> {
    let mut client = KeyspacesClient::new(ctl.member().await?);
    let mut progress = Progress::of_bytes("restore", 0);
    while let Some(piece) = pieces.next_piece()? {
        let mut bytes = BytesMut::new();
        encode_piece(&piece, &mut bytes);
        let pb::Keyspace { name, cluster_id, .. } = keyspace;
        let request = pb::KeyspaceLoadRequest { name, cluster_id, piece: bytes.freeze() };
        let until = Instant::now() + PATIENCE;
        keyspace = loop {
            match client.load(request.clone()).await {
                Ok(told) => break told.into_inner(),
                Err(status) if is_final(&status) || Instant::now() > until => {
                    return Err(status.into());
                }
                Err(_) => tokio::time::sleep(RETRY).await,
            }
            client = ctl.member().await.map_or(client, KeyspacesClient::new);
        };
        progress.add(request.piece.len() as u64);
    }
    Ok(keyspace)
}

fn is_final(status: &tonic::Status) -> bool {
    match status.code() {
        Code::ResourceExhausted => !status.message().ends_with("too many requests"),
        Code::InvalidArgument | Code::NotFound | Code::PermissionDenied | Code::DataLoss => true,
        _ => false,
    }
}

/// Removes what was begun, unless it is whole by now.
async fn give_up(ctl: &Ctl, made: &pb::Keyspace) -> Done {
    let (name, cluster_id) = (made.name.clone(), made.cluster_id);
    let delete = pb::KeyspaceDeleteRequest { name, cluster_id, now: true, only_loading: true };
    KeyspacesClient::new(ctl.member().await?).delete(delete).await?;
    Ok(())
}
