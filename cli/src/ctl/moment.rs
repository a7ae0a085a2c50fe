//! The points in a keyspace's history that flags name: a time or a revision.

use super::Failure;
use super::calls::Calls;
use crate::common::go_duration;
use quorate::api::proto::quorate as pb;
use quorate::api::proto::quorate::audit_client::AuditClient;
use quorate::continuous::format_time;
use std::str::FromStr;
use tonic::Code;

const CLOCK_OFFSET_MS_MAX: u64 = 600_000;

/// Milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Instant(pub u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    Revision(i64),
    Time(Instant),
}

impl FromStr for Instant {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Instant, Self::Err> {
        let now_ms = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        if let Some(ago_ns) = go_duration::nanos(text) {
            return Ok(Instant(now_ms.saturating_sub(ago_ns / 1_000_000)));
        }

        let time = chrono::DateTime::parse_from_rfc3339(text).map_err(|_| {
            "expected an RFC 3339 time such as 2026-12-17T21:24:40Z, or a duration before now such as 90s, 15m or 48h"
        })?;

        // The cluster's clock may be a little ahead. Anything later is probably in the wrong time zone.
        let time_ms = time.timestamp_millis().try_into().unwrap_or(0);
        if time_ms > now_ms + CLOCK_OFFSET_MS_MAX {
            Err("the time is in the future")
        } else {
            Ok(Instant(time_ms))
        }
    }
}

impl FromStr for Moment {
    type Err = String;

    fn from_str(text: &str) -> Result<Moment, String> {
        match text.parse() {
            Ok(revision @ 1..) => Ok(Moment::Revision(revision)),
            Ok(_) => Err("the first revision is 1".to_string()),
            Err(_) => text
                .parse()
                .map(Moment::Time)
                .map_err(|why| format!("{why}. A number is a revision")),
        }
    }
}

impl Instant {
    /// Returns the keyspace's revision at this time, or `None` if its history does not tell.
    pub async fn revision(self, calls: &mut Calls<'_>) -> Result<Option<i64>, Failure> {
        let request = pb::RevisionAtRequest { time_ms: self.0 };
        match calls.ask(async |it| AuditClient::new(it).revision_at(request).await).await? {
            Ok(found) => Ok(found.known.then_some(found.revision)),
            Err(status) if status.code() == Code::Unimplemented => {
                Err("this server records no times, so give a revision".to_string().into())
            }
            Err(status) => Err(status.into()),
        }
    }

    pub fn unknown(self) -> Failure {
        let time = format_time(self.0);
        format!("the history at {time} is compacted, or was written without times").into()
    }
}

impl Moment {
    /// Returns the keyspace's revision at this moment.
    pub async fn revision(self, calls: &mut Calls<'_>) -> Result<i64, Failure> {
        match self {
            Moment::Revision(revision) => Ok(revision),
            Moment::Time(time) => time.revision(calls).await?.ok_or_else(|| time.unknown()),
        }
    }

    /// Returns a revision from which on all changes at or after this moment are found.
    pub async fn first_revision(self, calls: &mut Calls<'_>) -> Result<i64, Failure> {
        match self {
            Moment::Revision(revision) => Ok(revision),
            Moment::Time(Instant(time_ms)) => {
                let before = Instant(time_ms.saturating_sub(1)).revision(calls).await?;
                Ok(before.map_or(1, |revision| revision + 1))
            }
        }
    }

    /// Returns whether a change is known to be earlier than this moment.
    pub fn is_after(self, revision: i64, origin: Option<&pb::Origin>) -> bool {
        match self {
            Moment::Revision(first) => revision < first,
            Moment::Time(Instant(time_ms)) => origin.is_some_and(|it| it.time_ms < time_ms),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_is_a_revision_and_anything_else_a_time() {
        assert_eq!("15".parse(), Ok(Moment::Revision(15)));
        assert_eq!("1970-01-01T01:00:02.5+01:00".parse(), Ok(Moment::Time(Instant(2_500))));

        let [hour_ago, minute_ago] = ["1h", "1m"].map(|text| text.parse::<Instant>().unwrap().0);
        assert!(minute_ago - hour_ago >= 59 * 60_000);
        for text in ["0", "-3", "", "yesterday", "-5m", "2026-12-17", "9999-01-01T00:00:00Z"] {
            assert!(text.parse::<Moment>().is_err(), "{text}");
        }
    }
}
