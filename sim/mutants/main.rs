//! Mutation testing: checks whether the simulator and the unit tests detect deliberate bugs.
//!
//! ```sh
//! cargo test --test mutants                        # checks that each mutant applies exactly once
//! cargo test --test mutants -- run                 # runs undetected mutants, saves the results
//! cargo test --test mutants -- run --limit 2000    # tries more seeds for the undetected mutants
//! cargo test --test mutants -- run NAME ...        # runs only these mutants
//! cargo test --test mutants -- run --unseen        # restarts undetected mutants at the first seed
//! cargo test --test mutants -- run --again         # restarts all mutants at the first seed
//! cargo test --test mutants -- run --detected      # checks that the detected ones still are
//! cargo test --test mutants -- run --seeds-only    # builds and runs no unit tests
//! cargo test --test mutants -- run --built         # reuses the last build
//! cargo test --test mutants -- table               # shows which invariant detected each mutant
//! cargo test --test mutants -- sample              # runs 300 generated mutants
//! cargo test --test mutants -- sample --draw 2     # another sample; also --count N
//! cargo test --test mutants -- sample --seeds 50   # fewer seeds; also --seconds N per mutant
//! cargo test --test mutants -- sample NAME ...     # runs only these mutants of the sample
//! cargo test --test mutants -- compare             # times seeds and the search on `blind.txt`
//! cargo test --test mutants -- compare --list races    # the same on another list
//! cargo test --test mutants -- compare NAME ...    # also --seconds N, --only seeds, --only search
//! cargo test --test mutants -- compare --simulator PATH    # uses a build that has these mutants
//! ```
//!
//! `run` copies the source tree to `target/mutants/list`, inserts all mutants from `list.txt`, and
//! builds the simulator there once. Each mutant is behind a switch, and the environment variable
//! `MUTANT` names the active one. The copy must first pass with no mutant active. It then runs
//! seeds with one mutant at a time until an invariant is violated. A mutant that survives the seeds
//! is tried with the unit tests. The results are saved in `found.txt`. `sample` and `compare`
//! build their own copies in the same way. The product's own source has no switches.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a tool around the simulator: real files, processes and time"
)]

mod checks;
mod compare;
mod generate;
mod list;
mod process;
mod results;
mod run;
mod sample;
mod tree;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

fn root() -> PathBuf {
    std::path::Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("sim/ is in the repository")
        .to_owned()
}

fn read(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))
}

/// Returns the number of listed mutants.
fn check() -> Result<usize, String> {
    let root = root();
    generate::self_test()?;
    compare::self_test()?;
    sample::equivalent(&root, &generate::all(&root)?)?;
    [list::LISTED].into_iter().chain(list::COMPARED).map(|name| check_list(&root, name)).sum()
}

/// Checks that each mutant of a list matches the source exactly once, and returns their number.
fn check_list(root: &Path, name: &str) -> Result<usize, String> {
    let mutants = list::read(root, name)?;
    let mut wrong = Vec::new();
    for (file, of_file) in list::by_file(&mutants) {
        let source = read(&root.join(file))?;
        for one in &of_file {
            wrong.extend(list::insert_mutants(&source, &[*one]).err());
        }
        if wrong.is_empty() {
            wrong.extend(list::insert_mutants(&source, &of_file).err());
        }
    }
    if wrong.is_empty() {
        return Ok(mutants.len());
    }
    Err(format!("{}\nupdate sim/mutants/{name} to match the source", wrong.join("\n")))
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let outcome = match args.first().map(String::as_str) {
        Some("run") => run::run(&root(), &args[1..]),
        Some("sample") => sample::run(&root(), &args[1..]),
        Some("compare") => compare::run(&root(), &args[1..]),
        Some("table") => results::table(&root()).map(|table| println!("{table}")),
        // `cargo test` passes its name filter to every test target.
        Some(filter) if !filter.starts_with('-') && !"mutants".contains(filter) => {
            println!("0 passed, 0 failed");
            Ok(())
        }
        _ => {
            check().map(|count| println!("{count} mutants apply to the source\n1 passed, 0 failed"))
        }
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("{error}\n0 passed, 1 failed");
            ExitCode::FAILURE
        }
    }
}
