//! The one list of inputs that Quorate treats differently from etcd on purpose.
//! docs/compatibility.md has the same list as a table.

use super::Outcome;

pub struct Difference {
    /// The first argument of `compare`.
    area: &'static str,
    /// The difference covers the forms whose names contain one of these.
    forms: &'static [&'static str],
    /// Whether Quorate accepts these forms.
    is_accepted: bool,
    /// The three cells of the row in the documentation.
    pub input: &'static str,
    etcd: &'static str,
    quorate: &'static str,
}

const INTENDED: &[Difference] = &[];

pub fn of(area: &str) -> impl Iterator<Item = &'static Difference> {
    INTENDED.iter().filter(move |difference| difference.area == area)
}

pub fn find(area: &str, form: &str, quorate: &Outcome) -> Option<&'static Difference> {
    of(area).find(|difference| {
        difference.is_accepted == matches!(quorate, Outcome::Accepted(_))
            && difference.forms.iter().any(|part| form.contains(part))
    })
}

#[test]
fn the_documentation_has_the_same_list() {
    let page = include_str!("../../../docs/compatibility.md");
    let (_, section) =
        page.split_once("\n## Inputs that are treated differently\n").expect("a heading");
    let section = section.split("\n## ").next().unwrap_or_default();
    let documented: Vec<&str> = section.lines().filter(|it| it.starts_with('|')).skip(2).collect();
    let row =
        |it: &Difference| format!("| {} | {} | {} | {} |", it.area, it.input, it.etcd, it.quorate);
    let listed: Vec<String> = INTENDED.iter().map(row).collect();
    assert!(documented == listed, "the table's rows must be:\n{}", listed.join("\n"));
}
