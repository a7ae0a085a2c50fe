//! `--force-new-cluster`: the data of one member becomes a cluster of one, because the others are
//! gone for good.
//!
//! The flag is easily left in a unit file, and it is dangerous: the members that it throws out
//! would go on as the same cluster if they still had a quorum. So nothing happens to a member that
//! stands alone already, and nothing while any other member answers: then the log says so, and the
//! member starts as it would without the flag.

use quorate::io::Io;
use quorate::node::survivor::{self, Tail};
use quorate::node::{BootConfig, boot};
use quorate::transport::roster;
use quorate::types::url::Url;
use quorate::types::{ClusterId, Member};
use tokio::task::JoinSet;

/// Makes the member of the data directory the only one of its cluster, if it is the last. Its log
/// counts to the end: an entry after what this member knows to be committed may have been
/// acknowledged, and nobody is left who could know better.
pub async fn stand_alone(config: &BootConfig, io: &Io) -> Result<(), String> {
    let wrong = |error: boot::BootError| {
        format!("--force-new-cluster: {error} (data directory {})", config.data_dir.display())
    };
    let Some((identity, root)) =
        boot::whose(&io.disk, &config.data_dir, config.wal_dir.as_deref()).map_err(wrong)?
    else {
        // Nothing to force: the member founds a cluster as it would without the flag.
        return Ok(());
    };
    let others: Vec<Member> =
        root.members.values().filter(|member| member.id != identity.node).cloned().collect();
    if others.is_empty() {
        tracing::info!("--force-new-cluster: this member is the only one already");
        return Ok(());
    }
    let alive = who_answers(&others, identity.cluster, io).await;
    if !alive.is_empty() {
        tracing::error!(
            members = alive.join(", "),
            "--force-new-cluster is ignored: other members of this cluster are alive. If the cluster \
             has lost its quorum for good, stop them first; otherwise take the flag away"
        );
        return Ok(());
    }
    survivor::stand_alone(io.disk.clone(), config.clone(), Tail::Kept).map_err(wrong)?;
    let removed: Vec<String> = others.iter().map(shown).collect();
    tracing::warn!(
        "cluster-id" = %identity.cluster,
        "local-member-id" = %identity.node,
        removed = removed.join(", "),
        "forcing restart member: it is the only one of its cluster from now on. Add new members \
         with empty data directories, and take --force-new-cluster away"
    );
    Ok(())
}

/// Asks all of them at once.
async fn who_answers(members: &[Member], cluster: ClusterId, io: &Io) -> Vec<String> {
    let mut asked = JoinSet::new();
    for member in members {
        for url in member.peer_urls.iter().filter_map(|url| Url::parse(url).ok()) {
            let (io, who) = (io.clone(), shown(member));
            asked.spawn(async move {
                let answer = roster::ask(&io, &url.address()).await;
                answer.is_ok_and(|roster| roster.cluster == cluster).then_some(who)
            });
        }
    }
    let mut alive: Vec<String> = asked.join_all().await.into_iter().flatten().collect();
    alive.sort();
    alive.dedup();
    alive
}

fn shown(member: &Member) -> String {
    format!("{} ({})", member.id, member.name)
}
