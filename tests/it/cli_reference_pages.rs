//! Checks that the generated reference pages for the server's flags and for the two tools are
//! current.

use crate::harness::repository;

#[test]
fn flags_and_commands_are_current() {
    let dir = repository().join("docs/reference");
    for (name, page) in quorate_cli::reference_docs::pages() {
        let path = dir.join(name);
        if std::env::var_os("UPDATE_DOCS").is_some() {
            std::fs::create_dir_all(&dir).expect("the directory can be created");
            std::fs::write(&path, &page).expect("the page can be written");
        }
        assert!(
            std::fs::read_to_string(&path).is_ok_and(|stored| stored == page),
            "docs/reference/{name} is out of date: run this test with UPDATE_DOCS=1"
        );
    }
}
