//! Removes from `/metrics` what only root may see: the series that name a keyspace.

use crate::telemetry::metrics::{Page, Type};
use crate::telemetry::series::Series;
use quorate_kv::types::keyspace::DEFAULT_KEYSPACE;

const WITHHELD_METRIC: &str = "quorate_keyspace_series_withheld";

/// Returns the text of `page` for a caller who is root, or is not.
///
/// The complete page is filtered, so that a new series with the label `keyspace` is covered too.
pub fn finish(mut page: Page, is_root: bool) -> String {
    let has_withheld = !is_root && page.remove_labelled(names_keyspace);

    let help = "1 if this page lacks the series of named keyspaces, which a client port serves only to \
                root while auth is enabled; otherwise 0.";
    page.one(WITHHELD_METRIC, Type::Gauge, help, u8::from(has_withheld));
    page.finish()
}

/// Returns whether a `/metrics` page says that it has more series for root.
pub fn are_withheld(page: &str) -> bool {
    Series::named(page, WITHHELD_METRIC).any(|series| series.value > 0.0)
}

/// Returns whether a `/metrics` page is that of a named keyspace's own port or host name.
pub fn is_of_named_keyspace(page: &str) -> bool {
    let has = |name| Series::named(page, name).next().is_some();
    has(WITHHELD_METRIC) && !has("etcd_server_has_leader")
}

fn names_keyspace(label: &str, value: &str) -> bool {
    match label {
        "keyspace" => !["", DEFAULT_KEYSPACE].contains(&value),
        // The subject of such an operation is a keyspace.
        "operation" => value.starts_with("keyspace_"),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page() -> Page {
        let mut page = Page::new();
        for name in ["keys", "long", "pending", "elections"] {
            page.family(name, Type::Gauge, "A number.");
        }

        page.value("keys", &[("keyspace", "acme")], 1);
        page.value("long", &[("command", "put"), ("keyspace", "acme")], 0.5);
        page.value("pending", &[("operation", "keyspace_move"), ("subject", "acme")], 1);
        page.value("pending", &[("operation", "member_start"), ("subject", "1f")], 1);
        page.value("elections", &[("keyspace", "default")], 2);
        page
    }

    #[test]
    fn only_root_sees_the_names_of_keyspaces() {
        let for_root = finish(page(), true);
        assert_eq!((for_root.matches("acme").count(), are_withheld(&for_root)), (3, false));

        let for_others = finish(page(), false);
        assert_eq!((for_others.matches("acme").count(), are_withheld(&for_others)), (0, true));
        assert!(for_others.contains("member_start") && for_others.contains("elections{"));
    }
}
