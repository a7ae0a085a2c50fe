//! Groups that have replicas on only some members.

use super::{Node, unreserved};
use crate::types::placement::{Members, PlaceCommand, REPLICAS_MAX};
use crate::types::{ClusterCommand, Phase};
use crate::{Error, GroupId, NodeId, RequestError, StateMachine};
use serde::{Serialize, de::DeserializeOwned};

impl<M> Node<M>
where
    M: StateMachine<Extension = (), Command: Serialize + DeserializeOwned>,
{
    /// Like [`create_group`](Self::create_group), but the group has replicas on only `replicas`
    /// members. The engine chooses those members, and moves the replicas when members are added,
    /// removed or lost. Fails with [`Error::Unhealthy`] while most of the replicas could not be placed.
    ///
    /// Does nothing if a placed group has this name, whose count may have been changed since.
    pub async fn create_placed_group(&self, name: &str, replicas: u64) -> Result<(), RequestError> {
        let name = unreserved(name)?.to_string();
        let shared = &self.root.member.shared;
        self.root.settle_new_cluster().await?;

        // Without this, a member that has just started would also count all its peers as away.
        self.root.barrier().await?;
        let catalogue = &self.root.member.cluster_state().catalogue;
        let is_placed = |group| {
            catalogue.phase(group) == Phase::Serving && catalogue.placement(group).is_some()
        };
        if catalogue.find(&name).is_some_and(is_placed) {
            return Ok(());
        }

        let peers = shared.streams.get().map(|streams| streams.now()).unwrap_or_default();
        let verdicts = shared.verdicts();
        let away = peers.into_iter().filter(|(id, peer)| !peer.is_up || !verdicts.works(*id));
        let away = away.map(|(id, _)| id).collect();
        let create =
            PlaceCommand::Create { name, quota_bytes: 0, load: None, copies: replicas, away };
        let created = self.propose_cluster(ClusterCommand::Place(create)).await;

        let voters = self.root.member.cluster_state().staying().len() as u64;
        let is_possible = (1..=REPLICAS_MAX.min(voters)).contains(&replicas);
        if is_possible && created == Err(Error::BadReplicaCount.into()) {
            return Err(Error::Unhealthy.into());
        }
        created
    }

    /// Moves the replicas of a placed group to exactly these voters. The call returns before the move has
    /// ended, which [`hosts`](Self::hosts) shows.
    pub async fn pin_group(&self, name: &str, members: &[NodeId]) -> Result<(), RequestError> {
        let mut pins = Members::new();
        if let Some(member) = members.iter().find(|member| !pins.insert(**member)) {
            return Err(RequestError::ListedTwice { member: *member });
        }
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
