//! Groups that have replicas on only some members.

use super::{Node, unreserved};
use crate::types::ClusterCommand;
use crate::types::placement::{Members, PlaceCommand};
use crate::{Error, GroupId, NodeId, RequestError, StateMachine};
use serde::{Serialize, de::DeserializeOwned};

impl<M> Node<M>
where
    M: StateMachine<Extension = (), Command: Serialize + DeserializeOwned>,
{
    /// Like [`create_group`](Self::create_group), but the group has replicas on only `replicas`
    /// members. The engine chooses those members, and moves the replicas when members are added,
    /// removed or lost.
    pub async fn create_placed_group(&self, name: &str, replicas: u64) -> Result<(), RequestError> {
        let name = unreserved(name)?.to_string();
        let shared = &self.root.member.shared;
        self.root.settle_new_cluster().await?;
        let peers = shared.streams.get().map(|streams| streams.now()).unwrap_or_default();
        let verdicts = shared.verdicts();
        let away = peers.into_iter().filter(|(id, peer)| !peer.is_up || !verdicts.works(*id));
        let away = away.map(|(id, _)| id).collect();
        let create =
            PlaceCommand::Create { name, quota_bytes: 0, load: None, copies: replicas, away };
        self.propose_cluster(ClusterCommand::Place(create)).await
    }

    /// Moves the replicas of a placed group to exactly these voters. The call returns before the move has
    /// ended, which [`hosts`](Self::hosts) shows.
    pub async fn pin_group(&self, name: &str, members: &[NodeId]) -> Result<(), RequestError> {
        let pins: Members = members.iter().copied().collect();
        self.place(name, pins.len() as u64, pins).await
    }

    /// Sets the number of replicas of a placed group, and lets the engine choose their members.
    pub async fn set_replicas(&self, name: &str, replicas: u64) -> Result<(), RequestError> {
        self.place(name, replicas, Members::new()).await
    }

    /// Names the failure domain of a member, in up to 63 bytes. The engine spreads the replicas of each
    /// placed group over as many zones as possible. A member with an empty name is a zone of its own.
    pub async fn set_zone(&self, member: NodeId, zone: &str) -> Result<(), RequestError> {
        let mark =
            PlaceCommand::Mark { member, zone: Some(zone.into()), is_drained: None, is_full: None };
        self.propose_cluster(ClusterCommand::Place(mark)).await
    }

    async fn place(&self, name: &str, copies: u64, pins: Members) -> Result<(), RequestError> {
        let group = self.find_group(name).await?;
        if group == GroupId::ROOT {
            return Err(Error::GroupEverywhere.into());
        }
        self.propose_cluster(ClusterCommand::Place(PlaceCommand::Want { group, copies, pins }))
            .await
    }
}
