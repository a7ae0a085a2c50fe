//! Differential tests for inputs: the same configuration, command line, certificate or key goes to
//! etcd and to Quorate, and acceptance and effect are compared.
//!
//! Each submodule has a table of test inputs, called forms. If any etcd release accepts a form,
//! Quorate must behave like one of those releases. If all releases reject a form, Quorate must
//! reject it too. `intended` lists the exceptions.
//!
//! | variable | meaning |
//! |---|---|
//! | `QUORATE_ETCD` | etcd 3.5, with etcdctl and etcdutl beside it |
//! | `QUORATE_INPUTS_ETCD` | more etcd servers, separated by colons; `../build-etcd.sh` builds 3.7 |
//! | `QUORATE_INPUTS` | `all` tries every form instead of a sample; other text selects the forms whose names contain it |
//! | `QUORATE_DIFFERENTIAL_SEED` | chooses the sample and the generated forms |

mod certificates;
mod intended;
mod jwt;
mod setting_forms;
mod settings;
mod tool_forms;
mod tools;

use quorate_raft::types::prng::Prng;
use quorate_test_support::pki;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;

/// Number of inputs that are tested concurrently. Each test mostly waits for a process to start.
const WORKERS: usize = 4;

/// One release of etcd.
pub struct Etcd {
    pub server: PathBuf,
    /// The minor version, such as 5 for etcd 3.5.
    pub minor: u32,
}

impl Etcd {
    /// Returns the releases to compare with, starting with 3.5. The calling test needs
    /// `#[requires(etcd_35)]`.
    pub fn releases() -> Vec<Etcd> {
        let first = crate::servers::etcd_binary();
        let more = std::env::var_os("QUORATE_INPUTS_ETCD").unwrap_or_default();
        let more = std::env::split_paths(&more).filter(|path| path != Path::new(""));
        std::iter::once(first).chain(more).map(Etcd::at).collect()
    }

    fn at(server: PathBuf) -> Etcd {
        let output = Command::new(&server).arg("--version").output();
        let output = output.unwrap_or_else(|error| panic!("{}: {error}", server.display()));
        let text = String::from_utf8_lossy(&output.stdout);
        let minor = text.split('.').nth(1).and_then(|minor| minor.parse().ok());
        Etcd { server, minor: minor.unwrap_or_else(|| panic!("not a version of etcd: {text}")) }
    }

    /// Returns the path of this release's `etcdctl` or `etcdutl`.
    pub fn tool(&self, name: &str) -> PathBuf {
        self.server.with_file_name(name)
    }
}

/// What a program did with an input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The input was accepted. Holds the observed effect, which is compared.
    Accepted(String),
    /// The input was rejected. Holds the error message, which is printed but not compared.
    Refused(String),
}

/// The outcomes of one test input (such as a command line or a certificate) on etcd and on Quorate.
pub struct Trial {
    /// One outcome per etcd release that the input applies to. If there are none, the input is
    /// skipped.
    pub etcd: Vec<Outcome>,
    pub quorate: Outcome,
}

impl Trial {
    fn agrees(&self) -> bool {
        match &self.quorate {
            Outcome::Accepted(_) => self.etcd.contains(&self.quorate),
            Outcome::Refused(_) => self.etcd.iter().all(|it| matches!(it, Outcome::Refused(_))),
        }
    }
}

pub fn prng() -> Prng {
    Prng::new(crate::number("QUORATE_DIFFERENTIAL_SEED").unwrap_or(1))
}

/// Runs `try_form` on the test inputs in `forms`, and fails if etcd and Quorate differ. The
/// differences that the module `intended` lists for the category `area` are allowed. By default,
/// only a seeded random sample of `sample_size` inputs is tested.
pub fn compare<F: Send>(
    area: &str,
    mut forms: Vec<(String, F)>,
    sample_size: usize,
    try_form: impl Fn(&F) -> Trial + Sync,
) {
    let selection = std::env::var("QUORATE_INPUTS").ok();
    let total = forms.len();
    match selection.as_deref() {
        Some("all") => {}
        Some(part) => forms.retain(|(name, _)| name.contains(part)),
        None => {
            let mut prng = prng();
            while forms.len() > sample_size {
                forms.swap_remove(prng.below(forms.len() as u64) as usize);
            }
        }
    }
    let (queue, done) = (Mutex::new(forms), Mutex::new(Vec::new()));
    let next = || queue.lock().expect("not poisoned").pop();
    std::thread::scope(|scope| {
        for _ in 0..WORKERS {
            scope.spawn(|| {
                while let Some((name, form)) = next() {
                    let trial = try_form(&form);
                    done.lock().expect("not poisoned").push((name, trial));
                }
            });
        }
    });
    let mut done = done.into_inner().expect("not poisoned");
    done.retain(|(_, trial)| !trial.etcd.is_empty());
    done.sort_by(|a, b| a.0.cmp(&b.0));

    let (mut listed, mut unlisted) = (Vec::new(), Vec::new());
    for (name, trial) in done.iter().filter(|(_, trial)| !trial.agrees()) {
        match intended::find(area, name, &trial.quorate) {
            Some(difference) => listed.push(difference.input),
            None => unlisted.push(format!(
                "{name}\n     etcd: {:.900}\n  Quorate: {:.900}",
                format!("{:?}", trial.etcd),
                format!("{:?}", trial.quorate)
            )),
        }
    }
    let accepted = done.iter().filter(|(_, it)| matches!(it.quorate, Outcome::Accepted(_))).count();
    println!(
        "{area}: {} of {total} forms tried, {accepted} accepted, {} intended differences, {} others",
        done.len(),
        listed.len(),
        unlisted.len()
    );
    assert!(unlisted.is_empty(), "etcd and Quorate differ:\n{}", unlisted.join("\n"));
    if selection.as_deref() == Some("all") {
        let mut stale: Vec<_> = intended::of(area).map(|difference| difference.input).collect();
        stale.retain(|input| !listed.contains(input));
        assert!(stale.is_empty(), "listed differences that did not occur: {stale:?}");
    }
}
