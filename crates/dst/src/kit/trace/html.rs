//! Builds the timeline as one self-contained HTML file with markup, style, script and data.
//!
//! The markup, style and script are separate files in `viewer/`, and are joined here. The data is
//! embedded in script elements of a type that browsers do not execute.

use super::timeline_data::quoted;
use crate::kit::invariants::Violation;

const PAGE: &str = include_str!("viewer/page.html");
const STYLE: &str = include_str!("viewer/style.css");
/// The viewer's script, concatenated from its modules for data, drawing, panels and input handling.
const SCRIPT: &str = concat!(
    include_str!("viewer/data.js"),
    include_str!("viewer/sheet.js"),
    include_str!("viewer/lanes.js"),
    include_str!("viewer/margins.js"),
    include_str!("viewer/panels.js"),
    include_str!("viewer/main.js"),
);

/// Maximum size of a timeline page.
const PAGE_BYTES_MAX: usize = 8 << 20;

/// The information about a run that the page shows besides its events.
pub struct Caption<'a> {
    /// The run's seed.
    pub seed: &'a str,
    /// The violation that ended the run, if any.
    pub violation: Option<&'a Violation>,
    /// A one-line summary of the run's parameters, such as its members and enabled faults.
    pub plan: &'a str,
    /// The command that replays the run.
    pub replay: &'a str,
}

/// Returns the page for a run whose timeline data is `data`.
pub fn page(caption: &Caption<'_>, data: &str) -> String {
    let violation = match caption.violation {
        Some(v) => format!("{{\"rule\":{},\"detail\":{}}}", quoted(v.rule), quoted(&v.detail)),
        None => "null".to_owned(),
    };
    let head = format!(
        "{{\"seed\":{},\"violation\":{violation},\"plan\":{},\"replay\":{}}}",
        quoted(caption.seed),
        quoted(caption.plan),
        quoted(caption.replay)
    );
    let mut out = String::with_capacity(data.len() + PAGE.len() + STYLE.len() + SCRIPT.len());
    let mut rest = PAGE;
    for (mark, text) in [
        ("/*STYLE*/", STYLE),
        ("/*HEAD*/", head.as_str()),
        ("/*STORY*/", data),
        ("/*SCRIPT*/", SCRIPT),
    ] {
        let (before, after) = rest.split_once(mark).expect("the page has each mark, in this order");
        out += before;
        out += text;
        rest = after;
    }
    out + rest
}

/// Extracts the JSON in the script element `id` from a page, as a browser would read it.
pub fn embedded(page: &str, id: &str) -> Result<serde_json::Value, String> {
    let open = format!("<script type=\"application/json\" id=\"{id}\">");
    let (_, rest) = page.split_once(&open).ok_or(format!("no element {id}"))?;
    let (json, _) = rest.split_once("</script>").ok_or(format!("{id} does not end"))?;
    serde_json::from_str(json).map_err(|error| format!("{id}: {error}"))
}

/// Checks that the timeline of a failed run contains the violation, the replicas and the main kinds
/// of events, and is not too large.
pub fn check_page(seed: &str, violation: &Violation, data: &str) -> Result<(), String> {
    let caption = Caption { seed, violation: Some(violation), plan: "", replay: "" };
    let page = page(&caption, data);
    let (head, data) = (embedded(&page, "head")?, embedded(&page, "story")?);
    let require = |what: bool, which: &str| if what { Ok(()) } else { Err(which.to_owned()) };
    require(head["violation"]["rule"] == violation.rule, "the rule")?;
    require(head["violation"]["detail"] == violation.detail.as_str(), "the detail")?;
    let items = |name: &str| data[name].as_array().map_or(0, Vec::len);
    require(items("replicas") > 0 && items("texts") > 0, "the replicas")?;
    for kind in [1, 2, 3, 4, 5] {
        let events = data["events"].as_array().ok_or("the events")?;
        require(events.iter().any(|e| e[0] == kind), &format!("events of kind {kind}"))?;
    }
    require(page.len() < PAGE_BYTES_MAX, &format!("{} bytes are too many", page.len()))
}

/// Checks that strings which could break out of the page's markup are escaped, and read back
/// unchanged.
pub fn self_check() {
    let nasty = "</script><script>alert(1)</script><!-- \u{2028} \"\\ \u{1} ü";
    let violation = Violation { rule: "canary", detail: nasty.to_owned() };
    let caption = Caption { seed: "7", violation: Some(&violation), plan: nasty, replay: nasty };
    let data = format!("{{\"texts\":[{}]}}", quoted(nasty));
    let page = page(&caption, &data);
    assert_eq!(page.matches("</script>").count(), 3, "an element of the page ends where it should");
    let head = embedded(&page, "head").expect("the caption is JSON");
    assert_eq!(head["violation"]["detail"], nasty);
    assert_eq!(embedded(&page, "story").expect("the story is JSON")["texts"][0], nasty);
}
