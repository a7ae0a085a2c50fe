//! Encoding of cluster commands. They share their range of tags with the commands of an extension.

use super::encoding::{Encoding, Fixed32, Fixed64, List, Nested, Optional, Text, Variant, Varint};
use super::group::decode_load_id;
use super::reader::{DecodeError, Reader};
use super::table::{Tagged, Versioned, wire_table};
use super::varint::put_varint;
use crate::types::group::{LIMITS, LimitId, LoadId};
use crate::types::version::ClusterVersion;
use crate::types::{ClusterCommand, Phase};
use bytes::{BufMut, BytesMut};
#[cfg(test)]
use proptest::prelude::{BoxedStrategy, Strategy};
use quorate_raft::types::variants::Numbered;

wire_table! {
    enum ClusterCommand {
        9 => PublishMember {
            id: Fixed64,
            name: Text,
            client_urls: List<Text, 1>,
            incarnation: Fixed64,
        }, since ClusterVersion::V1;
        13 => SetDowngrade { target: Text }, since ClusterVersion::V1;
        14 => CreateGroup { name: Text, quota_bytes: Varint }, since ClusterVersion::V1;
        15 => ChangeGroup {
            group: Varint,
            quota_bytes: Optional<Varint>,
            phase: Optional<Variant>,
        }, since ClusterVersion::V1;
        16 => DestroyGroup { group: Varint, only_in: PhaseCondition }, since ClusterVersion::V1;
        17 => SetLimits {
            group: Varint,
            limits: List<(KnownLimit, Varint), 2>,
        }, since ClusterVersion::V1;
        // 18 is `CREATE_TO_LOAD_WITHOUT_ID`.
        20 => GroupLoaded { group: Varint }, since ClusterVersion::V1;
        21 => Place(command: Nested), since command.since();
        22 => CreateToLoad {
            name: Text,
            quota_bytes: Varint,
            load: NonzeroLoad,
        }, since ClusterVersion::V1;
        23 => SetClusterVersion {
            version: Fixed32,
            members: List<Fixed64, 8>,
        }, since ClusterVersion::V2.max(*version);
        24 => PromoteWhenReady { id: Fixed64 }, since ClusterVersion::V3;
        29 => PublishDomain { id: Fixed64, domain: Optional<Text> }, since ClusterVersion::V6;
    }
}

/// The tag of a `CreateToLoad` with `LoadId(0)`, which is encoded without that field.
const CREATE_TO_LOAD_WITHOUT_ID: u8 = 18;

impl ClusterCommand {
    /// Returns the oldest cluster version at which every member can apply this command.
    pub fn min_version(&self) -> ClusterVersion {
        self.since()
    }
}

/// Writes the tag and body of a cluster command.
pub fn encode_cluster_command(command: &ClusterCommand, out: &mut BytesMut) {
    if let ClusterCommand::CreateToLoad { name, quota_bytes, load: LoadId(0) } = command {
        out.put_u8(CREATE_TO_LOAD_WITHOUT_ID);
        Text::put(name, out);
        Varint::put(quota_bytes, out);
    } else {
        Nested::put(command, out);
    }
}

/// Reads the body of a cluster command. Returns `None` if `tag` belongs to no cluster command.
pub fn decode_cluster_command(
    tag: u8,
    r: &mut Reader<'_>,
) -> Result<Option<ClusterCommand>, DecodeError> {
    if tag == CREATE_TO_LOAD_WITHOUT_ID {
        let name = Text::read(r, "name")?;
        let quota_bytes = Varint::read(r, "quota_bytes")?;
        return Ok(Some(ClusterCommand::CreateToLoad { name, quota_bytes, load: LoadId(0) }));
    }
    ClusterCommand::read_fields(tag, r)
}

/// The encoding of a backup's ID that is not 0, as a varint.
struct NonzeroLoad;

impl Encoding<LoadId> for NonzeroLoad {
    fn put(load: &LoadId, out: &mut BytesMut) {
        put_varint(out, load.0);
    }

    fn read(r: &mut Reader<'_>, _: &'static str) -> Result<LoadId, DecodeError> {
        decode_load_id(r)
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<LoadId> {
        (1..=u64::MAX).prop_map(LoadId).boxed()
    }
}

/// The encoding of a limit's ID in one byte. The decoder refuses a limit that this release lacks.
struct KnownLimit;

impl Encoding<LimitId> for KnownLimit {
    fn put(limit: &LimitId, out: &mut BytesMut) {
        out.put_u8(limit.0);
    }

    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<LimitId, DecodeError> {
        let unknown = r.error("a known limit");
        let id = r.u8(what)?;
        if usize::from(id) < LIMITS { Ok(LimitId(id)) } else { Err(unknown) }
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<LimitId> {
        (0..LIMITS as u8).prop_map(LimitId).boxed()
    }
}

/// The encoding of the phase that a group must be in to be destroyed.
struct PhaseCondition;

impl PhaseCondition {
    const IN_ANY_PHASE: u8 = 0;
    const IF_DELETED: u8 = 1;
    /// The phase follows.
    const IN_PHASE: u8 = 2;
}

impl Encoding<Option<Phase>> for PhaseCondition {
    fn put(only_in: &Option<Phase>, out: &mut BytesMut) {
        match only_in {
            None => out.put_u8(Self::IN_ANY_PHASE),
            Some(Phase::Deleted) => out.put_u8(Self::IF_DELETED),
            Some(phase) => out.put_slice(&[Self::IN_PHASE, phase.number()]),
        }
    }

    fn read(r: &mut Reader<'_>, what: &'static str) -> Result<Option<Phase>, DecodeError> {
        match r.u8(what)? {
            Self::IN_ANY_PHASE => Ok(None),
            Self::IF_DELETED => Ok(Some(Phase::Deleted)),
            Self::IN_PHASE => r.variant("phase", "a known phase").map(Some),
            _ => Err(r.error("a known condition")),
        }
    }

    #[cfg(test)]
    fn arbitrary() -> BoxedStrategy<Option<Phase>> {
        Optional::<Variant>::arbitrary()
    }
}
