//! Asks a cluster whether it has all the data of a member that cannot start.

use crate::identity::tags;
use crate::io::Io;
use crate::transport::Timeouts;
use crate::transport::{Roster, roster};
use crate::types::url::address_of;
use crate::types::{ClusterId, Member};
use futures_util::future::join_all;

/// Returns whether every other voter is running, and confirms that the member for which `is_own`
/// holds can be replaced without loss. `addrs` are the addresses of some peers. A voter that answers
/// too slowly counts as down, which keeps the member's files.
pub async fn is_replaceable(
    io: &Io,
    addrs: &[String],
    is_own: impl Fn(ClusterId, &Member) -> bool,
) -> bool {
    let confirms = |list: &Roster| {
        let own = list.members.iter().find(|member| is_own(list.cluster, member));
        let mut replaceable = tags::read(&list.server_version, tags::REPLACEABLE);
        own.is_some_and(|own| replaceable.any(|[id]| id == own.id.0))
    };
    let Some(list) = ask_all(io, addrs).await.into_iter().find(confirms) else { return false };
    for voter in &list.members {
        if !voter.is_learner && !is_own(list.cluster, voter) {
            let addrs: Vec<String> = voter.peer_urls.iter().map(|url| address_of(url)).collect();
            if !ask_all(io, &addrs).await.iter().any(confirms) {
                return false;
            }
        }
    }
    true
}

async fn ask_all(io: &Io, addrs: &[String]) -> Vec<Roster> {
    join_all(addrs.iter().map(|addr| roster::ask(io, addr, Timeouts::default())))
        .await
        .into_iter()
        .flatten()
        .collect()
}
