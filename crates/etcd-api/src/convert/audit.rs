//! Conversions of origins, audit events and the names of clients.

use crate::proto::quorate as pb;
use quorate_kv::types::LeaseId;
use quorate_kv::types::audit::{
    AdminChange, AuditEvent, Author, ClientLimit, ClientName, Identity, Origin, RevisionOrigin,
    split_address,
};

pub fn origin_to_proto(Origin { time_ms, author }: &Origin) -> pb::Origin {
    let identity = author.identity();
    pb::Origin {
        time_ms: *time_ms,
        address: identity.address(author.port),
        user: identity.user,
        certificate: identity.certificate,
        administrator: identity.is_administrator,
    }
}

pub fn origin_from_proto(origin: &pb::Origin) -> Origin {
    let (host, port) = split_address(&origin.address);
    let identity = Identity {
        user: origin.user.clone(),
        certificate: origin.certificate.clone(),
        host: host.to_string(),
        is_administrator: origin.administrator,
    };
    Origin { time_ms: origin.time_ms, author: Author::new(&identity, port) }
}

pub fn revision_origin_to_proto(found: &RevisionOrigin) -> pb::RevisionOrigin {
    let origin = Some(origin_to_proto(&found.origin));
    pb::RevisionOrigin { revision: found.revision, origin, lease: found.lease.0 }
}

pub fn revision_origin_from_proto(found: &pb::RevisionOrigin) -> RevisionOrigin {
    let origin = found.origin.as_ref().map(origin_from_proto).unwrap_or_default();
    RevisionOrigin { revision: found.revision, origin, lease: LeaseId(found.lease) }
}

pub fn event_to_proto(event: AuditEvent) -> pb::AuditEvent {
    let AuditEvent { number, revision, origin, change } = event;
    let AdminChange { action, subject, detail, outcome } = change;
    let origin = Some(origin_to_proto(&origin));
    pb::AuditEvent { number, revision, origin, action, subject, detail, outcome }
}

pub fn event_from_proto(event: &pb::AuditEvent) -> AuditEvent {
    AuditEvent {
        number: event.number,
        revision: event.revision,
        origin: event.origin.as_ref().map(origin_from_proto).unwrap_or_default(),
        change: AdminChange::new(&event.action, &event.subject, &event.detail, &event.outcome),
    }
}

pub fn client_name_to_proto(name: &ClientName) -> pb::ClientName {
    match name.clone() {
        ClientName::User(user) => pb::ClientName { user, ..Default::default() },
        ClientName::Address(address) => pb::ClientName { address, ..Default::default() },
    }
}

pub fn client_limit_to_proto(limit: &ClientLimit) -> pb::ClientLimit {
    pb::ClientLimit {
        clients: Some(client_name_to_proto(&limit.clients)),
        requests_per_second: limit.requests_per_second,
        bytes_per_second: limit.bytes_per_second,
    }
}
